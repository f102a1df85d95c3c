"""What tools/registry/signing/test_bundle.py shares with other tests."""

import pytest

pytest.importorskip("cryptography")


def pair(folder, curve="SECP256R1", name="key"):
    """Files with a new private key and its public key."""
    from cryptography.hazmat.primitives import serialization
    from cryptography.hazmat.primitives.asymmetric import ec, ed25519

    private_key = (
        ed25519.Ed25519PrivateKey.generate()
        if curve == "ed25519"
        else ec.generate_private_key(getattr(ec, curve)())
    )
    pem = serialization.Encoding.PEM
    private = folder / f"{name}.pem"
    public = folder / f"{name}.pub"
    private.write_bytes(
        private_key.private_bytes(
            pem, serialization.PrivateFormat.PKCS8, serialization.NoEncryption()
        )
    )
    public.write_bytes(
        private_key.public_key().public_bytes(pem, serialization.PublicFormat.SubjectPublicKeyInfo)
    )
    return str(private), str(public)
