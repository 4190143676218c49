"""Decides who may have a private image. Every such rule is in this package, as a pure function.

Other packages collect the facts and act on the result. docs/security.md says what the rules protect.

callers       which users and machines the mirror serves
entry         which clients have the key and the cookie of the mirror's entry in hosts.toml
keyless       what the other clients may read
names         when the cluster may resolve an image's name in place of the registry
pods          which pods the mirror serves, and what a build inside a pod may read
repositories  which blobs a pull may read: only those of its own repository
"""
