// Drives the Node library for tests/clients/libraries.rs, which describes the commands.
import { fork } from "node:child_process";
import { readFileSync } from "node:fs";
import { createInterface } from "node:readline";
import { setTimeout as sleep } from "node:timers/promises";
import { inspect } from "node:util";
import { load, write } from "cinnabar-client";

const isChild = Boolean(process.send);
const say = (line) => console.log(isChild ? `child ${line}` : line);
const describe = (values) => `${values.get("DB_USER")} ${values.get("DB_PASSWORD")}`;
let app;

async function reconnect(values) {
    await sleep(0);
    say(`changed ${describe(app)}`);
    if (values.get("DB_PASSWORD").includes("bad")) {
        await sleep(100);
        throw new Error(values.get("DB_PASSWORD"));
    }
}

async function run(command, word, count = 0, size = 0) {
    if (command === "load") {
        app = await load();
        let last;
        const look = () => last === describe(app) || say(`seen ${(last = describe(app))}`);
        setInterval(look, 2).unref();
        return describe(app);
    }
    if (command === "open") app = await load();
    if (command === "open" || command === "get") return app.get("DB_USER");
    if (command === "write") {
        const padding = Array.from({ length: Number(count) }, (_, number) => [`PAD_${number}`, Buffer.alloc(Number(size), 255)]);
        const values = { DB_USER: `user-${word}`, DB_PASSWORD: `password-${word}`, ...Object.fromEntries(padding) };
        return Object.keys((await write(process.argv[2], values)).etags).length;
    }
    if (command === "follow") app.onChange(reconnect);
    if (command === "start") return app.follow(reconnect).then(() => "started", () => "failed");
    if (command === "leave") process.chdir("/");
    if (command === "fork") {
        const child = fork(import.meta.filename, { stdio: ["ignore", "inherit", "inherit", "ipc"] });
        child.unref();
        child.channel.unref();
    }
    return command === "size" ? app.snapshot().getBytes(word).length : `${inspect(app)} ${JSON.stringify(app.snapshot())}`;
}

if (isChild) {
    app = await load();
    app.onChange(reconnect);
    // The library has changed the environment since the start.
    say(`token=${/CINNABAR_TOKEN=(\w+)/.exec(readFileSync("/proc/self/environ", "utf8"))?.[1] ?? ""}`);
    process.on("disconnect", () => {});
} else {
    for await (const line of createInterface({ input: process.stdin })) {
        const explain = (error) => `error ${error.kind} ${error.reason} committed=${Boolean(error.position)} ${error.message}`.toLowerCase();
        say(`= ${await run(...line.split(" ")).catch(explain)}`);
    }
}
