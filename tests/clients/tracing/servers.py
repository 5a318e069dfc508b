"""A collector that decodes with `opentelemetry-proto`, and a backend with OpenTelemetry's SDK."""

import ssl
import threading
import time
from contextlib import suppress
from dataclasses import dataclass
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from typing import Any

from opentelemetry.exporter.otlp.proto.http.trace_exporter import OTLPSpanExporter
from opentelemetry.propagate import extract
from opentelemetry.proto.collector.trace.v1.trace_service_pb2 import ExportTraceServiceRequest
from opentelemetry.sdk.resources import Resource
from opentelemetry.sdk.trace import TracerProvider
from opentelemetry.sdk.trace.export import BatchSpanProcessor
from opentelemetry.trace import SpanKind, Tracer


@dataclass
class Span:
    service: str
    message: Any
    attributes: dict[str, Any]

    @property
    def seconds(self) -> float:
        return float(self.message.end_time_unix_nano - self.message.start_time_unix_nano) / 1e9


class Handler(BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"
    disable_nagle_algorithm = True

    def handle(self) -> None:
        with suppress(ConnectionError):
            super().handle()

    def respond(self, status: int, body: bytes = b"") -> None:
        self.send_response(status)
        self.send_header("Content-Length", str(len(body)))
        self.end_headers()
        self.wfile.write(body)

    def log_request(self, code: int | str = "-", size: int | str = "-") -> None:
        """Logs errors only."""


def serve(handler: type[Handler], tls: ssl.SSLContext | None = None) -> str:
    server = ThreadingHTTPServer(("127.0.0.1", 0), handler)
    if tls:
        server.socket = tls.wrap_socket(server.socket, server_side=True)
    threading.Thread(target=server.serve_forever, daemon=True).start()
    return f"127.0.0.1:{server.server_port}"


def values(attributes: Any) -> dict[str, Any]:
    return {pair.key: getattr(pair.value, pair.value.WhichOneof("value")) for pair in attributes}


class Collector:
    """Keeps all spans. Without a status, it never responds."""

    def __init__(self, status: int | None = 200, body: bytes = b"", tls: ssl.SSLContext | None = None) -> None:
        self.spans: list[Span] = []
        self.requests: set[tuple[str, str | None]] = set()
        spans, requests = self.spans, self.requests

        class Export(Handler):
            def do_POST(self) -> None:
                requests.add((self.path, self.headers["Authorization"]))
                export = ExportTraceServiceRequest.FromString(self.rfile.read(int(self.headers["Content-Length"])))
                for resource in export.resource_spans:
                    service = values(resource.resource.attributes)["service.name"]
                    for scope in resource.scope_spans:
                        spans.extend(Span(service, span, values(span.attributes)) for span in scope.spans)
                if status:
                    self.respond(status, body)

        self.url = f"{'https' if tls else 'http'}://{serve(Export, tls)}"

    def tracer(self, service: str) -> Tracer:
        provider = TracerProvider(resource=Resource({"service.name": service}))
        exporter = OTLPSpanExporter(f"{self.url}/v1/traces")
        provider.add_span_processor(BatchSpanProcessor(exporter, schedule_delay_millis=50))
        return provider.get_tracer(service)

    def tree(self, trace_id: bytes, parent: bytes = b"", depth: int = 0) -> list[tuple[int, Span]]:
        """The spans of a trace that are connected to its root, each with its depth."""
        children = [it for it in self.spans if (it.message.trace_id, it.message.parent_span_id) == (trace_id, parent)]
        children.sort(key=lambda it: it.message.start_time_unix_nano)
        return [row for it in children for row in [(depth, it), *self.tree(trace_id, it.message.span_id, depth + 1)]]


def backend(tracer: Tracer, status: int, is_busy: threading.Event) -> str:
    """Also a directory, and a WebSocket server. A request for `slow` sets `is_busy`, and lasts until it is cleared."""

    class Traced(Handler):
        def do_GET(self) -> None:
            context = extract({name.lower(): value for name, value in self.headers.items()})
            with tracer.start_as_current_span("handle", context, SpanKind.SERVER):
                if self.path.endswith("slow"):
                    is_busy.set()
                    while is_busy.is_set():
                        time.sleep(0.01)
            if self.headers["Upgrade"]:
                self.wfile.write(b"HTTP/1.1 101 OK\r\nConnection: Upgrade\r\nUpgrade: websocket\r\n\r\n")
            else:
                self.respond(status, b"good" if self.path.startswith("/where/") else str(self.headers).encode())

    return serve(Traced)
