"""Sends the requests of Google's libraries for other languages, with their headers and their limits on metadata."""

import contextlib
import queue
import time
from dataclasses import dataclass
from typing import Any

import grpc
import requests
from google.protobuf.json_format import MessageToDict
from google.pubsub_v1 import StreamingPullRequest, StreamingPullResponse
from google.rpc.error_details_pb2 import ErrorInfo
from grpc_status import rpc_status

SERVICE = "/google.pubsub.v1.Subscriber/"


@dataclass(frozen=True)
class Outcome:
    code: str
    reason: str
    listed: dict[str, str]


@dataclass(frozen=True)
class Library:
    api_client: str
    user_agent: str
    max_metadata_bytes: int

    def connect(self, address: str) -> grpc.Channel:
        limits = [(f"grpc.{name}_metadata_size", self.max_metadata_bytes) for name in ("max", "absolute_max")]
        return grpc.insecure_channel(address, [("grpc.primary_user_agent", self.user_agent), *limits])

    def grpc_call(self, address: str, request: Any) -> Outcome:
        with self.connect(address) as channel:
            call = channel.unary_unary(SERVICE + method_of(request), type(request).serialize)
            try:
                call(request, metadata=[("x-goog-api-client", self.api_client)], timeout=120)
            except grpc.RpcError as error:
                info = ErrorInfo()
                if self is PHP:
                    info.ParseFromString(dict(error.trailing_metadata())["google.rpc.errorinfo-bin"])
                elif status := rpc_status.from_call(error):
                    status.details[0].Unpack(info)
                return Outcome(error.code().name, info.reason, dict(info.metadata))
        return Outcome("OK", "", {})

    def rest_call(self, address: str, request: Any) -> Outcome:
        method = method_of(request)
        url = f"http://{address}/v1/{request.subscription}:{method[0].lower()}{method[1:]}"
        body = MessageToDict(type(request).pb(request))
        response = requests.post(url, json=body, headers={"x-goog-api-client": self.api_client}, timeout=120)
        if response.ok:
            return Outcome("OK", "", {})

        error = response.json()["error"]
        [info] = error["details"]
        return Outcome(error["status"], info["reason"], info["metadata"])


JAVA = Library("gl-java/17 gccl/1.160.0", "grpc-java-netty/1.83.0", 4 << 20)
OLD_JAVA = Library("gl-java/17 gapic/1.138.0", "grpc-java-netty/1.70.0", 4 << 20)
CSHARP = Library("gl-dotnet/8.0.0 gapic/3.27.0", "grpc-dotnet/2.66.0", 64 << 10)
PHP = Library("gl-php/8.2.0 gccl/2.19.4", "grpc-php/1.70.0", 8 << 10)
RUBY = Library("gl-ruby/3.1.2 gccl/3.4.0", "grpc-ruby/1.70.0", 8 << 10)
PYTHON = Library("gl-python/3.11.7 gccl/2.44.0", "grpc-python/1.70.0", 8 << 10)
NODE_STREAMS = Library("", "grpc-node-js/1.14.0", 4 << 20)


def method_of(request: Any) -> str:
    return type(request).__name__.removesuffix("Request")


class Stream:
    """A StreamingPull that sends nothing after its first request, which follows the headers by `delay` seconds."""

    def __init__(self, library: Library, address: str, subscription: str, *headers: tuple[str, str], delay: float = 0) -> None:
        self.requests: queue.Queue[StreamingPullRequest | None] = queue.Queue()

        self.channel = library.connect(address)
        start = self.channel.stream_stream(
            SERVICE + "StreamingPull", StreamingPullRequest.serialize, StreamingPullResponse.deserialize
        )
        metadata = [("x-goog-api-client", library.api_client), *headers]
        self.call = start(iter(self.requests.get, None), metadata=metadata, timeout=300)

        time.sleep(delay)
        self.requests.put(StreamingPullRequest(subscription=subscription, stream_ack_deadline_seconds=60))

    def read_to_end(self) -> tuple[list[StreamingPullResponse], str]:
        """The remaining responses and the status code."""
        responses = []
        with self.channel, contextlib.suppress(grpc.RpcError):
            for response in self.call:
                responses.append(response)
        self.requests.put(None)
        return responses, self.call.code().name
