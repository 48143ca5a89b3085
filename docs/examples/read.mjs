// Usage: read.mjs SOCKET. Prints a user and a password whenever they change.
import { readFileSync } from "node:fs";
import { setTimeout as sleep } from "node:timers/promises";
import * as grpc from "@grpc/grpc-js";
import { loadSync } from "@grpc/proto-loader";

const definition = loadSync("cinnabar/v1/lookup.proto", { includeDirs: ["proto"], keepCase: true, longs: String, defaults: true });
const { Lookup } = /** @type {any} */ (grpc.loadPackageDefinition(definition)).cinnabar.v1;
const lookup = new Lookup(`unix:${process.argv[2]}`, grpc.credentials.createInsecure(), { "grpc.max_reconnect_backoff_ms": 2000 });
const request = { resume_token: Buffer.alloc(0) };
const report = { following: true, tags: /** @type {string[]} */ ([]) };
/** @type {Map<string, {variable: string, value: Buffer, tag: string}>} */
let values = new Map();

for (; ; await sleep(1000)) {
    const token = new grpc.Metadata();
    token.set("authorization", `Bearer ${readFileSync(process.env.TOKEN_FILE ?? "", "utf8").trim()}`);
    const draft = new Map(values);
    try {
        for await (const part of lookup.WatchAll(request, token)) {
            if (part.from_scratch) draft.clear();
            for (const name of part.removed) draft.delete(name);
            for (const item of part.changed) draft.set(item.name, item);
            if (!part.complete) continue;
            [values, request.resume_token] = [new Map(draft), part.resume_token];
            if (part.age_ms > 60_000) console.error("the edge is cut off, so the values may be old");

            const pair = ["DB_USER", "DB_PASSWORD"].flatMap((name) => [...values.values()].filter((item) => item.variable === name));
            if (pair.length === 2 && pair.some((item, index) => item.tag !== report.tags[index])) {
                console.log(`${pair[0].value} ${pair[1].value}`); // A service reconnects here.
                report.tags = pair.map((item) => item.tag);
            }
            lookup.ReportUse(report, token, () => {});
        }
    } catch (error) {
        console.error(`keeping the last values: ${error}`);
    }
}
