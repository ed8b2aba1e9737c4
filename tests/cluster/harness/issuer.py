"""An issuer of JWTs for tests: its keys, and an https server on 127.0.0.1 that publishes them."""

import contextlib
import json
import ssl
import threading
import time
from http.server import BaseHTTPRequestHandler, HTTPServer

import jwt
from cryptography.hazmat.primitives.asymmetric import ec, ed25519, rsa

ISSUER, AUDIENCE = "https://issuer.test", "tallystick"
_MAKE = {
    "RS256": lambda: rsa.generate_private_key(65537, 2048),
    "ES256": lambda: ec.generate_private_key(ec.SECP256R1()),
    "EdDSA": ed25519.Ed25519PrivateKey.generate,
}


class SigningKey:
    def __init__(self, kid, algorithm="ES256", private=None):
        self.kid, self.algorithm, self.private = kid, algorithm, private or _MAKE[algorithm]()
        to_jwk = jwt.get_algorithm_by_name(algorithm).to_jwk
        self.jwk = {**to_jwk(self.private.public_key(), as_dict=True), "kid": kid}
        self._signer = jwt.PyJWK(to_jwk(self.private, as_dict=True), algorithm)

    def sign(self, **changes):
        """A JWT of `ann`. A claim that is None is left out."""
        claims = {"iss": ISSUER, "aud": AUDIENCE, "sub": "ann", "exp": int(time.time()) + 600, **changes}
        payload = json.dumps({name: value for name, value in claims.items() if value is not None}).encode()
        return jwt.api_jws.encode(payload, self._signer, self.algorithm, {"kid": self.kid} if self.kid else None)


def key_set(*keys):
    return json.dumps({"keys": [key.jwk for key in keys]}).encode()


@contextlib.contextmanager
def serve_keys(certs):
    """Yields a server with the certificate of node `a`. Set its `status`, `body` or `media_type`.

    It counts `requests`.
    """

    class Handler(BaseHTTPRequestHandler):
        def do_GET(self):
            server.requests += 1
            self.send_response(server.status if server.media_type in self.headers["Accept"] else 406)
            self.send_header("Location", server.url)
            self.end_headers()
            with contextlib.suppress(OSError):
                self.wfile.write(server.body)

        def log_message(self, *_):
            pass

    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(certs / "node-a.pem", certs / "node-a-key.pem")
    with HTTPServer(("127.0.0.1", 0), Handler) as server:
        server.socket = context.wrap_socket(server.socket, server_side=True)
        server.url = f"https://127.0.0.1:{server.server_port}/keys"
        server.status, server.body, server.requests = 200, key_set(), 0
        server.media_type = "application/json"
        thread = threading.Thread(target=server.serve_forever, args=(0.05,))
        thread.start()
        try:
            yield server
        finally:
            server.shutdown()
            thread.join()
