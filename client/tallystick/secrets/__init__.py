"""References to secrets, and the sources from which a client resolves them.

Example:
    client = tallystick.connect("./agents", secrets=[Env("CRM_*")])
    key = await client.secrets.resolve({"$secret": "env:CRM_KEY"})
"""

from tallystick._model.secret import Secret
from tallystick.secrets.aws import AWSSecrets
from tallystick.secrets.client_secrets import Secrets
from tallystick.secrets.sources import Env, SecretSource
from tallystick.secrets.subject_keys import FolderKeys, SubjectKeys, VaultKeys
from tallystick.secrets.vault import Vault

__all__ = ["AWSSecrets", "Env", "FolderKeys", "Secret", "SecretSource", "Secrets", "SubjectKeys", "Vault", "VaultKeys"]
