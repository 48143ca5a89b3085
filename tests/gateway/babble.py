"""Asks for a few words with both libraries, whole and as a stream, for `scripts/system/try-gateway`. All four answers must be the same."""

import sys

import anthropic
import openai

QUESTION = {"model": "tiny", "messages": [{"role": "user", "content": "Hello"}], "max_tokens": 6}

try:
    chat, messages = openai.OpenAI().chat.completions, anthropic.Anthropic().messages
    answers = {"openai, whole": [chat.create(**QUESTION).choices[0].message.content]}
    chunks = chat.create(**QUESTION, stream=True)
    answers["openai, stream"] = [chunk.choices[0].delta.content for chunk in chunks if chunk.choices and chunk.choices[0].delta.content]
    answers["anthropic, whole"] = [messages.create(**QUESTION).content[0].text]
    with messages.stream(**QUESTION) as stream:
        answers["anthropic, stream"] = list(stream.text_stream)
except (openai.APIError, anthropic.APIError) as error:
    sys.exit(str(error))

for way, pieces in answers.items():
    print(f"    {way}: {pieces}")
texts = {"".join(pieces).strip() for pieces in answers.values()}
if len(texts) != 1 or "" in texts:
    sys.exit("The answers differ, or are empty.")
