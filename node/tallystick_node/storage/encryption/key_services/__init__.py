"""Master keys that never leave a service: AWS KMS, the transit engine of Vault, and PKCS#11 tokens."""
