"""A proxy that stands in for containerd's socket."""

from concurrent.futures import ThreadPoolExecutor

import grpc


class ContainerdProxy(grpc.GenericRpcHandler):
    """Forwards every gRPC call. `intercept(method, requests, context)` returns the requests to send."""

    def __init__(self, address, containerd, intercept):
        self._intercept = intercept
        options = [("grpc.default_authority", "localhost"), ("grpc.use_local_subchannel_pool", 1)]
        self._channel = grpc.insecure_channel(f"unix:{containerd}", options=options)
        self._server = grpc.server(ThreadPoolExecutor(64), handlers=[self])
        self._server.add_insecure_port(f"unix:{address}")
        self._server.start()

    def close(self):
        self._server.stop(None).wait()
        self._channel.close()

    def service(self, details):
        def forward(requests, context):
            requests = self._intercept(details.method, requests, context)
            metadata = [one for one in details.invocation_metadata if one.key.startswith("containerd-")]
            call = self._channel.stream_stream(details.method)(requests, metadata=metadata)
            if not context.add_callback(call.cancel):
                call.cancel()
            try:
                yield from call
            except grpc.RpcError:
                context.abort(call.code(), call.details())

        return grpc.stream_stream_rpc_method_handler(forward)
