// Keeps a copy of an app's variables up to date, with a long poll to an edge.
import { AsyncLocalStorage } from "node:async_hooks";
import { randomBytes } from "node:crypto";
import { hostname } from "node:os";
import { setTimeout as sleep } from "node:timers/promises";
import { isMainThread } from "node:worker_threads";
import { crc32 } from "node:zlib";
import { CinnabarError, RESPONSE_MS, ServerError, Servers, choosePause, parseAddresses, readSetting, readToken, warn } from "./servers.js";

const DEFAULT_SOCKET = "/run/cinnabar/edge.sock";
/** More would not fit into a URL. */
const OUTDATED_NAMES_MAX = 20;

/** @typedef {{variables: Record<string, string>, base64: Record<string, string>, candidates: string[], skipped: Record<string, string>}} Body */
/** @typedef {{callback: (values: Values) => unknown, values: Values, failure?: string}} Subscriber With the last values that it was given. */

class Values {
    #text;
    #base64;
    #skipped;

    /** @param {Body} body @param {Values} [old] */
    constructor(body, old) {
        this.#text = new Map(Object.entries(body.variables));
        this.#base64 = new Map(Object.entries(body.base64));
        this.#skipped = new Map(Object.entries(body.skipped));
        // A name that gains a second source is skipped, and must not vanish from a running program.
        for (const name of this.#skipped.keys()) {
            if (old && old.#text.has(name)) this.#text.set(name, old.get(name));
            if (old && old.#base64.has(name)) this.#base64.set(name, old.getBytes(name).toString("base64"));
        }
    }

    /** @param {string} name @param {string} [fallback] */
    get(name, fallback) {
        if (this.#base64.has(name)) throw new CinnabarError(`${name} is binary: use getBytes()`);
        const value = this.#text.get(name) ?? fallback;
        if (value !== undefined) return value;
        throw new CinnabarError(`${name} is not passed: ${this.#skipped.get(name) ?? "the app has no such variable"}`, { kind: "absent" });
    }

    /** @param {string} name */
    getBytes(name) {
        const encoded = this.#base64.get(name);
        return encoded === undefined ? Buffer.from(this.get(name)) : Buffer.from(encoded, "base64");
    }

    /** @param {string} name */
    has(name) {
        return this.#text.has(name) || this.#base64.has(name);
    }

    [Symbol.iterator]() {
        return this.#text.entries();
    }

    /** Compares these names, or else all. @param {Values} one @param {Values} other @param {string[]} [names] */
    static differ(one, other, names) {
        names ??= [one, other].flatMap(Values.listNames);
        return names.some((name) => one.#text.get(name) !== other.#text.get(name) || one.#base64.get(name) !== other.#base64.get(name));
    }

    /** @param {Values} values */
    static listNames(values) {
        return [...values.#text.keys(), ...values.#base64.keys()];
    }

    /** @param {Values} values @param {Values} [before] */
    static listNewlySkipped(values, before) {
        return [...values.#skipped].filter(([name]) => !before || !before.#skipped.has(name));
    }
}

/** @type {AsyncLocalStorage<Values>} */
const inCallback = new AsyncLocalStorage();
let loads = 0;

/** Finds the edges, and builds the requests for one instance of an app. */
class Edges {
    #path;
    #isRemote;
    #instance = `${encodeURI(hostname())}#${randomBytes(3).toString("hex")}`;
    /** The edge recognises a crash loop by this number, which is the same for each start. A worker's differs from its parent's. */
    #program = crc32(JSON.stringify([process.argv, isMainThread, "send" in process, loads++]));

    /** @param {string} [app] */
    constructor(app) {
        const account = readSetting("CINNABAR_ACCOUNT");
        const consumer = app && `/consumers/${encodeURIComponent(app.includes("/") ? app : `worker/${app}`)}`;
        this.#path = `/v1${account ? `/accounts/${encodeURIComponent(account)}` : ""}${consumer ?? ""}/variables`;

        const edge = process.env.CINNABAR_EDGE || DEFAULT_SOCKET;
        this.#isRemote = edge.includes("://") || !edge.includes("/");
        this.servers = new Servers(this.#isRemote ? parseAddresses("CINNABAR_EDGE", "https://") : [{ socketPath: edge }], ServerError);
    }

    /** @param {Record<string, string>} query @param {Record<string, string>} [more] */
    prepare(query, more) {
        const token = readToken("CINNABAR_CONSUMER_TOKEN", process.env.CINNABAR_CONSUMER_TOKEN);
        // An edge on another machine could replay any other credential elsewhere.
        const isForLookups = token.startsWith("cbc_") || Buffer.from(token.split(".")[1] ?? "", "base64url").includes(':lookup"');
        if (token && (this.#isRemote ? !isForLookups : token.startsWith("cbo_"))) {
            const message = "the token was not sent: an edge takes a consumer token, or a JWT for lookups";
            throw new CinnabarError(message, { kind: "unauthenticated" });
        }

        const headers = { ...more, "cinnabar-reader": "requests", "cinnabar-instance": this.#instance };
        const path = `${this.#path}?program=${this.#program}&${new URLSearchParams(query)}`;
        return { path, headers: token ? { ...headers, authorization: `Bearer ${token}` } : headers };
    }
}

class Follower {
    /** @type {Subscriber[]} */
    subscribers = [];
    /** @type {Values | undefined} */
    #loading;
    /** Callbacks run one after another. @type {Promise<unknown>} */
    #turn = Promise.resolve();
    #closed = new AbortController();
    #edges;
    #log;
    #loaded;
    #values;
    #etag;
    #hasCandidates;
    /** The program's last snapshot. @type {Values | undefined} */
    #taken;
    /** Where it has read single values. @type {Map<string, Values>} */
    #read = new Map();

    /** @param {Edges} edges @param {import("./servers.js").Response} first @param {(message: string) => void} log */
    constructor(edges, first, log) {
        this.#edges = edges;
        this.#log = log;
        this.#values = this.#loaded = new Values(first.body);
        this.#etag = String(first.headers.etag);
        this.#hasCandidates = first.body.candidates.length > 0;
        this.#warnOfSkipped(this.#values);
        void this.#follow(String(first.headers["cinnabar-position"]));
    }

    findValues() {
        return this.#loading && inCallback.getStore() === this.#loading ? this.#loading : this.#values;
    }

    snapshot() {
        return (this.#taken = this.findValues());
    }

    /** @param {string} name */
    read(name) {
        const values = this.findValues();
        if (values.has(name) || this.#taken?.has(name) || this.#read.has(name)) this.#read.set(name, values);
        return values;
    }

    /** Without a callback, a program keeps each value that it has read, until it reads that name again. */
    #listOutdated() {
        if (this.subscribers.length) return "";
        const taken = this.#taken;
        const held = new Map(this.#read);
        if (taken) for (const name of Values.listNames(taken)) held.set(name, held.get(name) ?? taken);

        const outdated = [...held].filter(([name, old]) => old.has(name) && Values.differ(old, this.#values, [name]));
        return outdated.length <= OUTDATED_NAMES_MAX ? outdated.map(([name]) => name).join() : "*";
    }

    /** @param {Subscriber["callback"]} callback */
    async callAndSubscribe(callback) {
        const values = this.#values;
        const headers = this.#hasCandidates ? { "if-none-match": this.#etag } : undefined;
        try {
            await callback(values);
        } catch (error) {
            const query = { using: "", failure: "a callback threw at the start" };
            const report = async () => this.#edges.servers.send({ ...this.#edges.prepare(query, headers), timeoutMs: RESPONSE_MS });
            if (headers) await report().catch((unsent) => this.#log(`cannot report the failure: ${unsent.message}`));
            throw error;
        }
        this.subscribe(callback, values);
    }

    /** Without `values`, the program may have used any since `load`. @param {Subscriber["callback"]} callback */
    subscribe(callback, values = this.#loaded) {
        if (typeof callback !== "function") throw new TypeError("onChange needs a function");
        this.subscribers.push({ callback, values });
        void this.#takeTurn(() => this.#notify(this.#values));
    }

    close() {
        this.#closed.abort();
        this.#edges.servers.close();
    }

    /** @param {string} position */
    async #follow(position) {
        const { signal } = this.#closed;
        const { servers } = this.#edges;
        let received = this.#etag;
        let rejection;
        let failures = 0;
        while (!signal.aborted) {
            const failure = rejection ?? this.subscribers.find((subscriber) => subscriber.failure)?.failure;
            // After an error, ask without waiting, so that the recovery is logged at once.
            const wait = failures ? "0s" : "10s";
            const query = { using: this.#etag, outdated: this.#listOutdated(), min_position: position, wait, ...(failure && { failure }) };
            let response;
            try {
                const request = this.#edges.prepare(query, { "if-none-match": received });
                response = await servers.send({ ...request, timeoutMs: RESPONSE_MS, background: signal });
            } catch (error) {
                const { message } = /** @type {Error} */ (error);
                if (!failures++ && !signal.aborted) this.#log(`cannot follow the secrets, so the present values stay: ${message}`);
                await sleep(choosePause(Math.floor(failures / servers.addresses.length)), undefined, { ref: false });
                continue;
            }

            if (failures) this.#log("following the secrets again");
            failures = 0;
            const { headers, body } = response;
            position = String(headers["cinnabar-position"]);
            if (body) {
                received = String(headers.etag);
                rejection = await this.#takeTurn(() => this.#apply(body, received));
            }
        }
    }

    /** @param {() => Promise<string | undefined>} work */
    #takeTurn(work) {
        const done = this.#turn.then(work).finally(() => (this.#loading = undefined));
        this.#turn = done;
        return done;
    }

    /** Returns the failure if a callback has rejected the candidates of a rollout. @param {Body} body @param {string} etag */
    async #apply(body, etag) {
        const values = new Values(body, this.#values);
        this.#warnOfSkipped(values, this.#values);

        const failure = await this.#notify(values, Values.differ(values, this.#values, body.candidates));
        if (failure) {
            this.#log("keeping the old values, and rolling the new ones back");
            await this.#notify(this.#values);
        } else {
            this.#values = values;
            this.#etag = etag;
            this.#hasCandidates = body.candidates.length > 0;
        }
        return failure;
    }

    /** Stops at the first failure of a trial, and returns it. @param {Values} values */
    async #notify(values, isTrial = false) {
        this.#loading = values;
        for (const subscriber of this.subscribers) {
            if (!Values.differ(subscriber.values, values)) continue;
            Object.assign(subscriber, { values, failure: undefined });
            try {
                await inCallback.run(values, subscriber.callback, values);
            } catch (error) {
                // The message is left out, because it often has a value, such as a database's URL.
                const isError = error instanceof Error;
                const frames = isError ? error.stack?.replace(error.message, "").match(/\n {4}at .*/g) : undefined;
                subscriber.failure = `a callback threw ${isError ? error.constructor.name : typeof error}`;
                this.#log(subscriber.failure + (frames?.join("") ?? ""));
                if (isTrial) return subscriber.failure;
            }
        }
        return undefined;
    }

    /** @param {Values} values @param {Values} [before] */
    #warnOfSkipped(values, before) {
        for (const [name, reason] of Values.listNewlySkipped(values, before)) this.#log(`${name} is not passed: ${reason}`);
    }
}

/** @type {FinalizationRegistry<Follower>} */
const unused = new FinalizationRegistry((follower) => follower.subscribers.length || follower.close());

class App {
    #follower;

    /** @param {Follower} follower */
    constructor(follower) {
        this.#follower = follower;
        unused.register(this, follower);
    }

    snapshot() {
        return this.#follower.snapshot();
    }

    /** @param {string} name @param {string} [fallback] */
    get(name, fallback) {
        return this.#follower.read(name).get(name, fallback);
    }

    /** @param {string} name */
    has(name) {
        return this.#follower.findValues().has(name);
    }

    /** @param {Subscriber["callback"]} callback */
    onChange(callback) {
        this.#follower.subscribe(callback);
    }

    /** @param {Subscriber["callback"]} callback */
    follow(callback) {
        return this.#follower.callAndSubscribe(callback);
    }

    close() {
        this.#follower.close();
    }
}

/** @type {typeof import("./index.d.ts").load} */
export async function load(app, { timeoutMs = 10_000, log = warn } = {}) {
    const edges = new Edges(app);
    const deadline = performance.now() + timeoutMs;
    const makeRequest = () => ({ ...edges.prepare({ using: "" }), timeoutMs: Math.min(3000, deadline - performance.now()) });
    return new App(new Follower(edges, await edges.servers.retry(makeRequest, deadline), log));
}
