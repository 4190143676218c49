# Built by scripts/image, which prepares both directories. There is no RUN step, so cross-building needs no emulator.
FROM scratch
# An unprivileged user is enough for `pull`, `push` and `serve`. `run` needs containerd's socket and content, which are
# owned by root, so the chart sets runAsUser: 0 and drops all capabilities.
USER 65532:65532
ENV PATH=/usr/local/bin:/usr/bin LANG=C.UTF-8
ENTRYPOINT ["/usr/local/bin/spegel-gossip"]
CMD ["run"]
# COPY comes last, so that the build does not duplicate the files for each instruction above.
# Debian's C library, OpenSSL and Python. There is no shell and no package manager.
COPY system/ /
# spegel-gossip, its dependencies and their bytecode: the layer that changes between releases.
COPY program/ /
