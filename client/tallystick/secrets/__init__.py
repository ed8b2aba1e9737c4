"""References to secrets, and the sources from which a client resolves them.

Example:
    client = tallystick.connect("./agents", secrets=[Env("CRM_*")])
    key = await client.secrets.resolve({"$secret": "env:CRM_KEY"})
"""

from tallystick._model.secret import Secret
from tallystick.secrets.client_secrets import Secrets
from tallystick.secrets.sources import Env, SecretSource

__all__ = ["Env", "Secret", "SecretSource", "Secrets"]
