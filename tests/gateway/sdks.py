"""Calls the stand-in through a gateway with the official libraries for Python. They find address and token in their usual variables."""

import os
from collections.abc import Callable, Iterable, Iterator
from urllib.request import urlopen

import anthropic
import openai

MESSAGES = [{"role": "user", "content": "Hello"}]


def ask_openai(client: openai.OpenAI) -> str:
    return client.chat.completions.create(model="small", messages=MESSAGES).choices[0].message.content


def stream_openai(client: openai.OpenAI, model: str) -> Iterator[str]:
    for chunk in client.chat.completions.create(model=model, messages=MESSAGES, stream=True):
        yield chunk.choices[0].delta.content or ""


def ask_anthropic(client: anthropic.Anthropic) -> str:
    return client.messages.create(model="small", max_tokens=9, messages=MESSAGES).content[0].text


def stream_anthropic(client: anthropic.Anthropic, model: str) -> Iterator[str]:
    for event in client.messages.create(model=model, max_tokens=9, messages=MESSAGES, stream=True):
        if event.type == "content_block_delta":
            yield event.delta.text


def cut_after_first_word(words: Iterable[str]) -> str:
    """The stream never ends, so a word arrives only if the gateway passes it on at once."""
    heard = []
    try:
        for word in words:
            heard.append(word)
            if len(heard) == 1:
                urlopen(f"{os.environ['PROVIDER']}/cut", data=b"").close()
    except Exception:  # noqa: BLE001 (the libraries pass on the error of whichever HTTP client they use)
        return f"an error after {heard[0].strip()}"
    return "no error"


def report(name: str, client: openai.OpenAI | anthropic.Anthropic, ask: Callable[..., str], stream: Callable[..., Iterator[str]]) -> None:
    print(name, "whole:", ask(client))
    print(name, "stream:", "".join(stream(client, "small")))
    print(name, "cut:", cut_after_first_word(stream(client, "endless")))
    refused = {
        "stranger": client.with_options(api_key=os.environ["STRANGER"]),
        "missing": client.with_options(default_headers={"cf-aig-byok-alias": "missing"}),
        "wrong": client.with_options(default_headers={"cf-aig-byok-alias": "wrong"}),
    }
    for case, other in refused.items():
        try:
            ask(other)
        except (openai.APIStatusError, anthropic.APIStatusError) as error:
            print(name, f"{case}:", error)


report("openai", openai.OpenAI(), ask_openai, stream_openai)
report("anthropic", anthropic.Anthropic(), ask_anthropic, stream_anthropic)
