"""Checks the spans of real proxies with OpenTelemetry's SDK and decoder. Run it by `cargo xtask long tracing`."""

import http.client
import json
import ssl
import subprocess
import threading
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import grpc
from common import ANY_PORT, Example, expect, free_address, get, main, output_of, say, send
from opentelemetry.propagate import extract, inject
from opentelemetry.proto.collector.trace.v1.trace_service_pb2 import ExportTraceServiceResponse
from opentelemetry.trace import SpanKind
from servers import Collector, Span, backend

SHOWN = ["ringway.hold.reason", "http.response.status_code", "rpc.status_code", "error.type"]
SAMPLED = {"TraceParent": f"00-{'a' * 32}-{'b' * 16}-01"}
collector = Collector()
client, server = collector.tracer("client"), collector.tracer("backend")
is_busy, threads = threading.Event(), ThreadPoolExecutor(8)
good, bad = backend(server, 200, is_busy), backend(server, 503, is_busy)


class Proxy:
    def __init__(self, example: Example, name: str, **settings: Any) -> None:
        self.example, self.file = example, example.directory / f"{name}.yaml"
        self.settings = {"listen": {"data": ANY_PORT, "admin": ANY_PORT}, **settings}
        self.file.write_text(json.dumps(self.settings))
        ready = example.start_ringway(
            name, "proxy", self.file, OTEL_EXPORTER_OTLP_ENDPOINT=collector.url, OTEL_SERVICE_NAME="proxy",
            OTEL_EXPORTER_OTLP_HEADERS="Authorization=Bearer%20secret",
        )
        self.url, self.admin = ready["url"], ready["admin"]

    def reload(self, **settings: Any) -> None:
        self.file.write_text(json.dumps({**self.settings, **settings}))
        output_of(self.example.ringway, "reload", "--admin", self.admin)

    def metric(self, name: str) -> float:
        lines = get(f"{self.admin}/metrics")[1].splitlines()
        return sum(float(line.split()[-1]) for line in lines if line.startswith(f"ringway_{name}"))

    def expect_warning(self, part: str) -> None:
        def status() -> str | None:
            command = [self.example.ringway, "status", "--admin", self.admin]
            text = subprocess.run(command, capture_output=True, text=True).stdout
            return text if part in " ".join(text.split()) else None

        text = self.example.wait_until(f"status says `{part}`", status)
        expect("credentials in status", "secret" in text, False)
        say("\n".join(line for line in text.splitlines() if "spans" in line.lower()))


def traced(call: Callable[[dict[str, str]], object]) -> bytes:
    """Makes a call in a span of the client, and returns the id of its trace."""
    with client.start_as_current_span("call", kind=SpanKind.CLIENT) as span:
        headers: dict[str, str] = {}
        inject(headers)
        call(headers)
    return span.get_span_context().trace_id.to_bytes(16, "big")


def label(span: Span) -> str:
    return " ".join([span.message.name, *(str(span.attributes[key]) for key in SHOWN if key in span.attributes)])


def show(tree: list[tuple[int, Span]]) -> None:
    for depth, span in tree:
        place = [value for key, value in span.attributes.items() if key.endswith(("pool", "backend", "retry.reason"))]
        say(f"{span.seconds * 1000:9.1f} ms {'  ' * depth}{span.service}: {label(span)} {place or ''}")


def expect_tree(example: Example, trace_id: bytes, *expected: str) -> None:
    """`expected` has the spans below the client's, with a dot for each further level."""
    example.wait_until(f"the spans {expected} arrive", lambda: len(collector.tree(trace_id)) > len(expected))
    tree = collector.tree(trace_id)
    show(tree)
    expect("spans", tuple("." * (depth - 1) + label(span) for depth, span in tree[1:]), expected)


def http_requests(example: Example) -> None:
    rows = example.directory / "rows.csv"
    rows.write_text("secret,hold\n")
    routes: dict[str, dict[str, Any]] = {
        "plain": {"pool": "good"},
        "public": {"pool": "good", "request": {"remove": ["traceparent"]}},
        "backup": {"pool": "bad", "retry_on": [503], "backup": "good"},
        "timeout": {"pool": "good", "timeouts": {"total": "1s"}},
        "queue": {"pool": "narrow"},
        "table": {"table": "rows"},
        "ask": {"table": "directory"},
    }
    proxy = Proxy(
        example, "http", access_log={"to": "stdout"},
        pools={"good": [good], "bad": [bad], "narrow": {"list": [good], "queue": {"open_max": 1}}},
        tables={"rows": {"file": str(rows)}, "directory": {"ask": f"http://{good}/where/{{key}}"}},
        routes=[{"match": {"path": f"/{name}/{{k}}"}, "key": {"path": "k"}, **rest} for name, rest in routes.items()],
    )

    def fetch(path: str, **more: str) -> bytes:
        return traced(lambda headers: get(proxy.url + path, {**headers, **more}))

    untraced = fetch("/plain/secret")
    expect_tree(example, untraced, "handle")
    example.wait_until("the log has the trace", lambda: f'"trace_id":"{untraced.hex()}"' in example.log("http"))
    proxy.reload(tracing={"sample": 0})
    for path, headers in ("/public/a", SAMPLED), ("/plain/a", {"TRACEPARENT": "00-x"}), ("/plain/a", {}):
        seen = get(proxy.url + path, {**headers, "TraceState": "a=b"})[1].lower().splitlines()
        [parent] = [line for line in seen if line.startswith("trace")]
        expect("flags of a new trace", parent[-3:], "-00")
        example.wait_until("the log has the new trace", lambda: parent.split("-")[1] in example.log("http"))
    served = (".GET 200", "..handle")
    expect_tree(example, fetch("/backup/secret?secret"), "GET /backup/{k} 200", ".GET 503 503", "..handle", *served)
    expect_tree(example, fetch("/secret"), "GET 404")
    expect_tree(example, fetch("/ask/secret"), "GET /ask/{k} 200", ".lookup", ".hold release", *served)
    upgraded = fetch("/plain/secret", Connection="Upgrade", Upgrade="websocket")
    expect_tree(example, upgraded, "GET /plain/{k} 101", ".GET 101", "..handle")
    threads.submit(fetch, "/queue/slow")
    example.wait_until("the backend is busy", is_busy.is_set)
    queued = threads.submit(fetch, "/queue/secret")
    example.wait_until("a request is queued", lambda: proxy.metric("queue_waiting"))
    is_busy.clear()
    expect_tree(example, queued.result(), "GET /queue/{k} 200", ".queue", *served)
    held = threads.submit(fetch, "/table/secret")
    example.wait_until("a request is held", lambda: proxy.metric("held_requests"))
    rows.write_text("secret,good\n")
    proxy.reload(tracing={"sample": 0})
    expect_tree(example, held.result(), "GET /table/{k} 200", ".hold row_moving", ".hold release", *served)
    expect_tree(example, fetch("/timeout/slow"), "GET /timeout/{k} 504 deadline", ".GET deadline")
    is_busy.clear()


def grpc_calls(example: Example) -> None:
    def watch(request: bytes, context: Any) -> Iterator[bytes]:
        server.start_span("handle", extract(dict(context.invocation_metadata()))).end()
        yield b""
        while b"hang" in request and context.is_active():
            time.sleep(0.01)
        context.set_code(grpc.StatusCode.OK if b"hang" in request else grpc.StatusCode[request.decode()])

    methods = {"Watch": grpc.unary_stream_rpc_method_handler(watch)}
    service = grpc.server(threads, [grpc.method_handlers_generic_handler("a.B", methods)])
    port = service.add_insecure_port(ANY_PORT)
    service.start()
    rows = example.directory / "streams.csv"
    rows.write_text("secret,a\n")
    proxy = Proxy(
        example, "grpc", tracing={}, upstream={"protocol": "http2"},
        pools={name: [f"127.0.0.1:{port}"] for name in "ab"}, tables={"rows": {"file": str(rows)}},
        routes=[
            {"match": {"path": "/keys/{k}"}, "key": {"path": "k"}, "pool": "a"},
            {"match": {"headers": {"k": True}}, "key": {"header": "k"}, "table": "rows", "access": "read"},
            {"pool": "a"},
        ],
    )
    channel = grpc.insecure_channel(proxy.url.removeprefix("http://"), [("grpc.enable_http_proxy", 0)])

    def call(method: str, request: str, headers: dict[str, str]) -> None:
        seconds = 3 if request.endswith("deadline") else None
        stream = channel.unary_stream(method)(request.encode(), seconds, metadata=list(headers.items()))
        try:
            for _ in stream:
                if request == "hang":
                    stream.cancel()
                elif request.endswith("moves"):
                    rows.write_text("secret,b\n")
        except grpc.RpcError:
            pass

    for request, of_request, of_attempt in [
        ("OK", " OK", " OK"),
        ("NOT_FOUND", " NOT_FOUND", " NOT_FOUND" * 2),
        ("INTERNAL", " INTERNAL" * 2, " INTERNAL" * 2),
        ("hang", " CANCELLED", " CANCELLED" * 2),
        ("hang until the deadline", " DEADLINE_EXCEEDED" * 2, " DEADLINE_EXCEEDED" * 2),
    ]:
        trace_id = traced(lambda headers: call("/a.B/Watch", request, headers))
        expect_tree(example, trace_id, f"a.B/Watch{of_request}", f".a.B/Watch{of_attempt}", "..handle")
    trace_id = traced(lambda headers: call("/a.B/Watch", "hang until the key moves", {**headers, "k": "secret"}))
    expect_tree(example, trace_id, "a.B/Watch UNAVAILABLE", ".a.B/Watch UNAVAILABLE", "..handle")
    unknown = "grpc UNIMPLEMENTED UNIMPLEMENTED"
    expect_tree(example, traced(lambda headers: call("/keys/secret", "", headers)), unknown, f".{unknown}")
    service.stop(None)


def killed_node(example: Example) -> None:
    seeds = {name: free_address() for name in ("n1", "n2", "n3")}
    cluster = {"name": "traced", "replicas": 3, "partitions": 16, "ownership": "claimed"}
    shared = {"cluster": cluster, "gossip": {"seeds": list(seeds.values())}}
    listen = {"data": ANY_PORT, "admin": ANY_PORT, "gossip": ANY_PORT}
    for name, address in seeds.items():
        node = {"id": name, "data_dir": f"./{name}", "bootstrap": list(seeds)}
        settings = {**shared, "node": node, "listen": {**listen, "peer": ANY_PORT, "gossip": address}}
        (example.directory / f"{name}.yaml").write_text(json.dumps(settings))
        example.start(name, example.ringway, "kv", f"{name}.yaml")
    routes = [{"match": {"path": "/kv/{key}"}, "key": {"path": "key"}}]
    proxy = Proxy(example, "store", tracing={"sample": 0}, listen=listen, routes=routes, **shared)
    output_of(example.ringway, "status", "--wait", "--admin", proxy.admin)

    def write() -> list[tuple[int, Span]]:
        trace_id = traced(lambda it: expect("class", send("PUT", f"{proxy.url}/kv/secret", it, "x")[0] // 100, 2))
        example.wait_until("the spans arrive", lambda: len(collector.tree(trace_id)) > 2)
        return collector.tree(trace_id)

    primary = example.processes.pop(write()[1][1].attributes["ringway.backend"])
    primary.kill()
    primary.wait()
    tree = write()
    show(tree)
    share = sum(span.seconds for depth, span in tree if depth == 2) / tree[0][1].seconds
    say(f"After kill -9, attempts and holds explain {share:.1%} of the client's {tree[0][1].seconds:.2f} s.")
    expect("the spans explain 95 to 100 % of the wait", 0.95 <= share <= 1, True)


def broken_collectors(example: Example) -> None:
    routes = [{"match": {"path": "/own"}, "answer": {"body": "fine"}}, {"pool": "a"}]
    proxy = Proxy(example, "broken", pools={"a": [good]}, routes=routes, edge={"accept_grace": "0s"})
    pem, key = str(example.directory / "collector.pem"), str(example.directory / "collector.key")
    output_of(
        "openssl", "req", "-x509", "-newkey", "rsa:2048", "-nodes", "-out", pem, "-keyout", key, "-subj", "/CN=c",
        "-addext", "subjectAltName=IP:127.0.0.1", "-addext", "basicConstraints=CA:FALSE",
    )
    tls = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    tls.load_cert_chain(pem, key)
    private = Collector(tls=tls)
    partial = ExportTraceServiceResponse(partial_success={"rejected_spans": 1, "error_message": "secret"})
    for url, warning in [
        (f"http://{free_address()}", "refused"),
        (Collector(401, b"secret").url, "credentials"),
        (Collector(429).url, "429 Too Many"),
        (Collector(200, partial.SerializeToString()).url, "rejected 1 of"),
        (private.url, "tracing.tls"),
        (Collector(None).url, "no response"),
    ]:
        proxy.reload(tracing={"endpoint": f"{url}/secret", "sample": 0})
        get(f"{proxy.url}/own", SAMPLED)
        proxy.expect_warning(warning)
    connection = http.client.HTTPConnection(proxy.url.removeprefix("http://"))
    for _ in range(40_000):
        connection.request("GET", "/own", headers=SAMPLED)
        expect("response", connection.getresponse().read(), b"fine")
    connection.close()
    dropped = proxy.metric('spans_dropped_total{reason="queue_full"}')
    say(f"Beside a silent collector, 40,000 sampled requests are served, and {dropped:.0f} spans dropped.")
    expect("the queue is bounded", dropped > 0, True)
    proxy.reload(tracing={"endpoint": private.url, "tls": {"ca": pem}})
    example.wait_until("the queued spans arrive", lambda: len(private.spans) > 30_000)
    proxy.expect_warning("faster")
    expect("exports", private.requests, {("/v1/traces", "Bearer secret")})
    last = traced(lambda headers: get(f"{proxy.url}/own", headers))
    example.processes["broken"].terminate()
    example.processes.pop("broken").wait()
    expect("the last span before the shutdown", private.spans[-1].message.trace_id, last)
    expect("credentials in the log", "secret" in example.log("broken"), False)


def steps(example: Example) -> str:
    for step in http_requests, grpc_calls, broken_collectors, killed_node:
        say(f"\n{step.__name__}")
        step(example)
    expect("spans with a key", [it for it in collector.spans if "secret" in str(it.message)], [])
    return ""


main(steps)
