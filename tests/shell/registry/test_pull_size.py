import json

from spegel_gossip.oci.digest import Digest


async def test_the_swarm_learns_the_layers_of_a_manifest_that_came_from_the_registry(client, store, router):
    layer = Digest.of(b"layer")
    descriptor = {"mediaType": "application/octet-stream", "digest": str(layer), "size": 5}
    media_type = "application/vnd.oci.image.manifest.v1+json"
    fields = {"schemaVersion": 2, "mediaType": media_type, "config": descriptor, "layers": [descriptor]}
    manifest = json.dumps(fields).encode()
    assert (await client.ask(f"/v2/app/manifests/{Digest.of(manifest)}")).status == 404
    store.add_blob(manifest)

    for _ in range(2):
        await client.ask(f"/v2/app/blobs/{layer}")

    assert router.lacking == [(layer,)]
