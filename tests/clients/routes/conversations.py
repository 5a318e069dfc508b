"""`cargo xtask long busy-servers`: the package `openai` streams long conversations from four mock model servers."""

import json
import threading
import time
from collections import Counter, deque
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import openai
from common import TIMEOUT_SECONDS, Example, expect, main, say
from servers import Handler, ringway, serve

# These figures are those of tests/moving_in/busy_compared.rs.
SERVERS, SLOTS, CACHED_TALKS = 4, 4, 16
WARM_SECONDS, COLD_SECONDS = 0.02, 0.1
CLIENTS, TURNS = 24, 10

TALKS = 96
TOKENS = ["One ", "token ", "at ", "a ", "time."]
SYSTEM_PROMPT = "Every conversation begins with these same rules.\n" * 1_400
# With the long question, every sixth conversation grows to 1 MB.
QUESTION = 'What does "größer" mean in the text above?\n'
LONG_QUESTION = QUESTION * 1_935
KEYS = {"header": "X-Talk", "json": "/prompt_cache_key", "conversation": True}

# A conversation's client releases its semaphore for each token that it gets.
receipts = [threading.Semaphore(0) for _ in range(TALKS)]


def steps(example: Example) -> str:
    say(f"openai {openai.__version__}")
    say("| key | cache hits | conversations at several backends | busiest backend |\n|---|---|---|---|")
    warm = {source: measure(example, source) for source in [*KEYS, None]}
    for source in "json", "conversation":
        expect(f"`{source}` is within two points of the header", abs(warm[source] - warm["header"]) <= 0.02, True)
    expect("requests without a key are ten points behind", warm[None] <= warm["header"] - 0.1, True)
    say(f"Each of {len(warm) * TALKS * TURNS * len(TOKENS):,} tokens reached its client before the next one was sent.")
    return ""


def measure(example: Example, source: str | None) -> float:
    """Prints a row, and returns the share of requests that found a warm cache."""
    route: dict[str, Any] = {"key": {source: KEYS[source]}, "busy": {}} if source else {}
    route |= {"pool": "models", "timeouts": {"total": "10m", "idle": "10m"}}
    models = {f"m{number}": model(number) for number in range(SERVERS)}
    with ringway(example, routes=[route], pools={"models": {"list": models}}) as address:
        client = openai.OpenAI(base_url=f"http://{address}/v1", api_key="unused", max_retries=0)
        with client, ThreadPoolExecutor(CLIENTS) as clients:
            talks = list(clients.map(lambda talk: converse(client, talk, source), range(TALKS)))
    turns = [turn for talk in talks for turn in talk]
    warm = sum(bool(turn["is_warm"]) for turn in turns) / len(turns)
    split = sum(len({turn["server"] for turn in talk}) > 1 for talk in talks) / TALKS
    busiest = max(Counter(turn["server"] for turn in turns).values()) / len(turns)
    name = f"`{source}`" if source else "none"
    say(f"| {name} | {100 * warm:.1f} % | {100 * split:.0f} % | {100 * busiest:.0f} % |")
    expect("the longest body in MB", round(max(turn["bytes"] for turn in turns) / 1e6, 2), 1.0)
    expect("the key follows the messages", {turn["has_late_key"] for turn in turns}, {source == "json"})
    expect("the shared prompt leaves the conversations spread", busiest < 0.6, True)
    return warm


def converse(client: openai.OpenAI, talk: int, source: str | None) -> list[Any]:
    """Returns what the backends say about each turn."""
    options: dict[str | None, Any] = {
        "header": {"extra_headers": {"X-Talk": f"talk-{talk}"}},
        "json": {"prompt_cache_key": f"talk-{talk}"},
    }
    messages: list[Any] = [{"role": "system", "content": SYSTEM_PROMPT}]
    turns = []
    for _ in range(TURNS):
        # Conversations differ only in the last characters of their questions.
        messages.append({"role": "user", "content": f"{QUESTION if talk % 6 else LONG_QUESTION}#{talk}"})
        stream = client.chat.completions.create(model="m", messages=messages, stream=True, **options.get(source, {}))
        tokens = []
        for chunk in stream:
            tokens.append(chunk.choices[0].delta.content)
            receipts[talk].release()
        expect("the tokens that were not held back", tokens, TOKENS)
        messages.append({"role": "assistant", "content": "".join(tokens)})
        turns.append(json.loads(stream.response.headers["X-Turn"]))
    return turns


def model(number: int) -> str:
    """Starts a model server with an empty cache, and returns its address."""
    cache: deque[int] = deque(maxlen=CACHED_TALKS)
    lock, slots = threading.Lock(), threading.Semaphore(SLOTS)

    class Model(Handler):
        def do_POST(self) -> None:
            body = self.read_body()
            talk = int(json.loads(body)["messages"][1]["content"].rpartition("#")[2])
            with lock:
                if is_warm := talk in cache:
                    cache.remove(talk)
                cache.append(talk)
            with slots:
                time.sleep(WARM_SECONDS if is_warm else COLD_SECONDS)
            has_late_key = b'"prompt_cache_key"' in body[-100:]
            turn = {"server": number, "is_warm": is_warm, "bytes": len(body), "has_late_key": has_late_key}
            self.send_response(200)
            self.send_header("Content-Type", "text/event-stream")
            self.send_header("Transfer-Encoding", "chunked")
            self.send_header("X-Turn", json.dumps(turn))
            self.end_headers()
            for token in TOKENS:
                self.send_event(json.dumps({"choices": [{"index": 0, "delta": {"content": token}}]}))
                # A proxy that waits for more data causes a deadlock here. The timeout only ends that deadlock.
                if not receipts[talk].acquire(timeout=TIMEOUT_SECONDS):
                    break
            self.send_event("[DONE]")
            self.wfile.write(b"0\r\n\r\n")

        def send_event(self, data: str) -> None:
            event = f"data: {data}\n\n".encode()
            self.wfile.write(b"%x\r\n%b\r\n" % (len(event), event))

    return serve(Model)


main(steps)
