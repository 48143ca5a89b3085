// Calls the stand-in through a gateway with the official libraries for Node. They find address and token in their usual variables.
import Anthropic from "@anthropic-ai/sdk";
import OpenAI from "openai";

/** @type {{ role: "user", content: string }[]} */
const messages = [{ role: "user", content: "Hello" }];

/** @param {OpenAI} client */
async function askOpenai(client) {
  return (await client.chat.completions.create({ model: "small", messages })).choices[0].message.content;
}

/**
 * @param {OpenAI} client
 * @param {string} model
 */
async function* streamOpenai(client, model) {
  for await (const chunk of await client.chat.completions.create({ model, messages, stream: true })) {
    yield chunk.choices[0].delta.content ?? "";
  }
}

/** @param {Anthropic} client */
async function askAnthropic(client) {
  const [block] = (await client.messages.create({ model: "small", max_tokens: 9, messages })).content;
  return block.type === "text" ? block.text : null;
}

/**
 * @param {Anthropic} client
 * @param {string} model
 */
async function* streamAnthropic(client, model) {
  for await (const event of await client.messages.create({ model, max_tokens: 9, messages, stream: true })) {
    if (event.type === "content_block_delta" && event.delta.type === "text_delta") yield event.delta.text;
  }
}

/**
 * The stream never ends, so a word arrives only if the gateway passes it on at once.
 * @param {AsyncIterable<string>} words
 */
async function cutAfterFirstWord(words) {
  const heard = [];
  try {
    for await (const word of words) {
      if (heard.push(word) === 1) await fetch(`${process.env.PROVIDER}/cut`, { method: "POST" });
    }
  } catch {
    return `an error after ${heard[0].trim()}`;
  }
  return "no error";
}

/**
 * @template Client
 * @param {string} name
 * @param {new (options?: { apiKey?: string, defaultHeaders?: Record<string, string> }) => Client} Library
 * @param {(client: Client) => Promise<string | null>} ask
 * @param {(client: Client, model: string) => AsyncIterable<string>} stream
 */
async function report(name, Library, ask, stream) {
  const client = new Library();
  console.log(name, "whole:", await ask(client));
  console.log(name, "stream:", (await Array.fromAsync(stream(client, "small"))).join(""));
  console.log(name, "cut:", await cutAfterFirstWord(stream(client, "endless")));
  const refused = {
    stranger: { apiKey: process.env.STRANGER },
    missing: { defaultHeaders: { "cf-aig-byok-alias": "missing" } },
    wrong: { defaultHeaders: { "cf-aig-byok-alias": "wrong" } },
  };
  for (const [which, options] of Object.entries(refused)) {
    await ask(new Library(options)).catch((error) => console.log(name, `${which}:`, error.message));
  }
}

await report("openai", OpenAI, askOpenai, streamOpenai);
await report("anthropic", Anthropic, askAnthropic, streamAnthropic);
