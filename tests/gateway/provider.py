"""Plays OpenAI and Anthropic on loopback, so that the gateway can be tried without an account.

    python3 tests/gateway/provider.py PORT

It takes every key that begins with `sk-`, and answers with the key's last three characters.

| request                   | answer                                                          |
|---------------------------|-----------------------------------------------------------------|
| POST /v1/chat/completions | a greeting in OpenAI's format, whole or as a stream             |
| POST /v1/messages         | the same in Anthropic's format                                  |
| GET /headers              | the request's headers that begin with `cf-`, with their values  |
| POST /cut                 | cuts all streams of the model `endless`, which never end        |
"""

import asyncio
import itertools
import json
import sys
from collections.abc import Iterable, Iterator
from contextlib import suppress
from dataclasses import dataclass

Json = dict[str, object]

endless_streams: set[asyncio.StreamWriter] = set()


@dataclass
class Request:
    line: str
    headers: dict[str, str]
    body: bytes


async def read_request(reader: asyncio.StreamReader) -> Request:
    line, *fields = (await reader.readuntil(b"\r\n\r\n")).decode().strip().split("\r\n")
    headers = {name.lower(): value.strip() for name, _, value in (field.partition(":") for field in fields)}
    return Request(line.rpartition(" ")[0], headers, await reader.readexactly(int(headers.get("content-length", 0))))


def send(writer: asyncio.StreamWriter, status: str, body: Json | str) -> None:
    kind, content = ("text/plain", body.encode()) if isinstance(body, str) else ("application/json", json.dumps(body).encode())
    writer.write(f"HTTP/1.1 {status}\r\ncontent-type: {kind}\r\ncontent-length: {len(content)}\r\n\r\n".encode() + content)


def refuse(writer: asyncio.StreamWriter, status: str, message: str) -> None:
    send(writer, status, {"type": "error", "error": {"type": "invalid_request_error", "message": message}})


def openai_answer(text: str) -> Json:
    choice = {"index": 0, "message": {"role": "assistant", "content": text}, "finish_reason": "stop"}
    return {"id": "1", "object": "chat.completion", "created": 0, "model": "stand-in", "choices": [choice]}


def openai_events(words: Iterable[str]) -> Iterator[str]:
    def event(delta: Json, finish_reason: str | None) -> str:
        choice = {"index": 0, "delta": delta, "finish_reason": finish_reason}
        chunk = {"id": "1", "object": "chat.completion.chunk", "created": 0, "model": "stand-in", "choices": [choice]}
        return f"data: {json.dumps(chunk)}\n\n"

    for word in words:
        yield event({"content": word}, None)
    yield event({}, "stop")
    yield "data: [DONE]\n\n"


def anthropic_answer(text: str) -> Json:
    content, usage = [{"type": "text", "text": text}] if text else [], {"input_tokens": 1, "output_tokens": 1}
    return {"id": "1", "type": "message", "role": "assistant", "model": "stand-in", "content": content, "usage": usage}


def anthropic_events(words: Iterable[str]) -> Iterator[str]:
    def event(kind: str, **fields: object) -> str:
        return f"event: {kind}\ndata: {json.dumps({'type': kind, **fields})}\n\n"

    start = event("message_start", message=anthropic_answer(""))
    yield start + event("content_block_start", index=0, content_block={"type": "text", "text": ""})
    for word in words:
        yield event("content_block_delta", index=0, delta={"type": "text_delta", "text": word})
    yield event("content_block_stop", index=0)
    yield event("message_delta", delta={"stop_reason": "end_turn"}, usage={"output_tokens": 1})
    yield event("message_stop")


async def stream(writer: asyncio.StreamWriter, events: Iterable[str], pause: float) -> None:
    writer.write(b"HTTP/1.1 200 OK\r\ncontent-type: text/event-stream\r\ntransfer-encoding: chunked\r\n\r\n")
    for event in map(str.encode, events):
        writer.write(b"%x\r\n%s\r\n" % (len(event), event))
        await writer.drain()
        await asyncio.sleep(pause)
    writer.write(b"0\r\n\r\n")


async def chat(request: Request, writer: asyncio.StreamWriter, is_openai: bool) -> None:
    key = request.headers.get("x-api-key") or request.headers.get("authorization", "").removeprefix("Bearer ")
    if not key.startswith("sk-"):
        # Real providers repeat a wrong key, too.
        return refuse(writer, "401 Unauthorized", f"Incorrect API key provided: {key}")
    asked, text = json.loads(request.body), f"Hello! Your key ends in {key[-3:]}."
    whole, events = (openai_answer, openai_events) if is_openai else (anthropic_answer, anthropic_events)
    if not asked.get("stream"):
        return send(writer, "200 OK", whole(text))
    if asked["model"] == "endless":
        endless_streams.add(writer)
        return await stream(writer, events(itertools.repeat("more ")), pause=0.25)
    first, *others = text.split()
    return await stream(writer, events([first, *(f" {word}" for word in others)]), pause=0)


async def answer(request: Request, writer: asyncio.StreamWriter) -> None:
    if any("cbc_" in value for value in request.headers.values()):
        refuse(writer, "400 Bad Request", "A token of Cinnabar has reached the provider.")
    elif request.line in ("POST /v1/chat/completions", "POST /v1/messages"):
        await chat(request, writer, is_openai=request.line.endswith("completions"))
    elif request.line == "GET /headers":
        send(writer, "200 OK", "".join(f"{name}: {value}\n" for name, value in sorted(request.headers.items()) if name.startswith("cf-")))
    elif request.line == "POST /cut":
        for other in endless_streams:
            other.transport.abort()
        send(writer, "200 OK", "")
    else:
        refuse(writer, "404 Not Found", f"There is no {request.line}.")


async def serve_connection(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
    with suppress(asyncio.IncompleteReadError, ConnectionError):
        while True:
            request = await read_request(reader)
            await answer(request, writer)
            if request.headers.get("connection") == "close":
                break
    endless_streams.discard(writer)
    writer.close()


async def main(port: int) -> None:
    server = await asyncio.start_server(serve_connection, "127.0.0.1", port, backlog=1024)
    await server.serve_forever()


if __name__ == "__main__":
    if len(sys.argv) != 2 or not sys.argv[1].isdigit():
        sys.exit("usage: provider.py PORT")
    asyncio.run(main(int(sys.argv[1])))
