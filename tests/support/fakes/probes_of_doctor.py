"""What the probe of `doctor IMAGE` finds, without a registry."""

from spegel_gossip.diagnostics.doctor.causes import image_cause


def probed(code, *, status=0, message="", is_resolved=False):
    return image_cause(
        code,
        registry="registry.test",
        manifest="manifest v1 of app",
        detail=f"registry.test: {status or 'no response'} {message}".rstrip(),
        status=str(status),
        message=message,
        digest="sha256:0123" if is_resolved else "",
        response_seconds="5",
        caveat="",
        if_blocked="",
        if_proxied="",
        file="",
        trust="add the CA",
        show="mount the CA",
    )
