// Sends HTTP requests to one of several servers, and fails over between them.
import { readFileSync } from "node:fs";
import http from "node:http";
import https from "node:https";
import { resolve as resolvePath } from "node:path";
import { setTimeout as sleep } from "node:timers/promises";

// A frozen server still accepts connections, but does not finish the TLS handshake.
const CONNECT_MS = 3000;
export const RESPONSE_MS = 15_000;
const TRANSIENT_STATUSES = [429, 502, 503, 504];
// A relative path keeps its meaning when the program changes its directory.
const FIRST_DIRECTORY = process.cwd();
const LASTING_CODES = /^(EACCES|ERR_TLS_CERT_|CERT_|UNABLE_TO_|SELF_SIGNED_|DEPTH_ZERO_)/;

/** @typedef {{socketPath: string} | {host: string, port: number}} Address */
/** @typedef {{headers: http.IncomingHttpHeaders, body: any}} Response The body is undefined for status 304. */
/**
 * @typedef {object} Request
 * @property {string} path
 * @property {Record<string, string>} headers
 * @property {string} [body]
 * @property {number} timeoutMs
 * @property {AbortSignal} [background] Marks a request that must not keep the process alive, and cancels it.
 */

export class CinnabarError extends Error {
    name = "CinnabarError";
    /** @type {string | undefined} */
    position;

    /** @param {string} message @param {{kind?: string, reason?: string, arguments?: Record<string, string>}} [details] */
    constructor(message, details = {}) {
        super(message);
        this.kind = details.kind ?? "invalid_argument";
        this.reason = details.reason ?? "";
        this.arguments = details.arguments ?? {};
    }
}

/** The same request may succeed later. */
export class TransientError extends CinnabarError {}

/** Waiting does not help, but another server may. */
export class ServerError extends CinnabarError {}

/** The errors of requests that no server has received. @type {WeakSet<object>} */
export const unsent = new WeakSet();

/** `cinnabar context exec` gives its settings other names, which only the libraries read. @param {string} variable */
export const readSetting = (variable) => process.env[variable] || process.env[variable.replace("_", "_CONTEXT_")] || "";

/** @param {string} message */
export const warn = (message) => console.warn(`cinnabar-client: ${message}`);

/** @param {number} failures */
export const choosePause = (failures) => Math.min(50 * 2 ** failures, 2000) * (0.5 + Math.random() / 2);

/**
 * Returns the token in the file that `variable` with `_FILE` names, or else `text`.
 * @param {string} variable @param {string | undefined} text
 */
export function readToken(variable, text) {
    const path = process.env[`${variable}_FILE`];
    if (!path && !text) return "";

    const source = path ? `${variable}_FILE` : variable;
    const token = (path ? readFileIn(source) : (text ?? "")).trim();
    if (!/^[!-~]+$/.test(token)) throw new CinnabarError(`${source} must give a token and nothing else, in ASCII or UTF-8`);
    return token;
}

/** The error leaves out the path, because the variable may hold the token itself by mistake. @param {string} variable */
function readFileIn(variable) {
    try {
        return readFileSync(resolvePath(FIRST_DIRECTORY, readSetting(variable)), "utf8");
    } catch (error) {
        throw new CinnabarError(`set ${variable} to a readable file (${/** @type {NodeJS.ErrnoException} */ (error).code})`);
    }
}

/** @param {string} variable @param {string} prefix @returns {Address[]} */
export function parseAddresses(variable, prefix) {
    const form = new RegExp(String.raw`^${prefix}(?:\[([0-9a-fA-F:.]+)\]|([\w.-]+)):(\d{1,5})/?$`);
    const parts = readSetting(variable).match(/[^,\s]+/g) ?? [""];
    return parts.map((part) => {
        const [, ipv6, host, port] = form.exec(part) ?? [];
        if (Number(port) > 0 && Number(port) < 65536) return { host: ipv6 ?? host, port: Number(port) };
        throw new CinnabarError(`set ${variable} to ${prefix}HOST:PORT, and separate several with commas`);
    });
}

export class Servers {
    #current = 0;
    #agent;
    #rejection;
    #tlsName;

    /** @param {Address[]} addresses @param {typeof CinnabarError} rejection The class of a final error. @param {string} [tlsName] */
    constructor(addresses, rejection, tlsName) {
        this.addresses = addresses;
        this.#rejection = rejection;
        this.#tlsName = tlsName;
        this.#agent = "socketPath" in addresses[0] ? new http.Agent({ keepAlive: true }) : makeTlsAgent();
    }

    /**
     * Repeats a request until it succeeds, no server can help, or the deadline has passed.
     * @param {() => Request} makeRequest @param {number} deadline
     */
    async retry(makeRequest, deadline) {
        const count = this.addresses.length;
        for (let failures = 1, hopeless = 0, wasSent = false; ; failures++) {
            try {
                return await this.send(makeRequest());
            } catch (error) {
                wasSent ||= !unsent.has(Object(error));
                if (wasSent) unsent.delete(Object(error));
                hopeless = error instanceof ServerError ? hopeless + 1 : 0;
                const pause = failures % count === 0 ? choosePause(failures / count) : 0;
                const mayPass = error instanceof TransientError || (hopeless > 0 && hopeless < count);
                if (!mayPass || performance.now() + pause >= deadline) throw error;
                await sleep(pause);
            }
        }
    }

    /** Makes one attempt, and moves on to the next server if this one is to blame. @param {Request} request */
    async send(request) {
        const index = this.#current;
        try {
            return await this.#exchange(this.addresses[index], request);
        } catch (error) {
            if (error instanceof TransientError || error instanceof ServerError) this.#current = (index + 1) % this.addresses.length;
            throw error;
        }
    }

    close() {
        this.#agent.destroy();
    }

    /** @param {Address} address @param {Request} request @returns {Promise<Response>} */
    async #exchange(address, request, wasSent = false) {
        const name = "socketPath" in address ? address.socketPath : `${address.host}:${address.port}`;
        const outgoing = this.#start(address, request);
        outgoing.on("socket", (socket) => (outgoing.reusedSocket ? (wasSent = true) : socket.once("secureConnect", () => (wasSent = true))));
        try {
            return this.#parse(name, await receive(outgoing, request));
        } catch (error) {
            if (error instanceof CinnabarError) throw error;
            const { code = "", message } = /** @type {NodeJS.ErrnoException} */ (error);
            // A healthy server closes old connections too.
            if (outgoing.reusedSocket && ["ECONNRESET", "EPIPE"].includes(code)) return this.#exchange(address, request, true);
            const failure = new (LASTING_CODES.test(code) ? ServerError : TransientError)(`${name}: ${message || code}`, { kind: "unavailable" });
            // A proxy's tunnel hides the handshake.
            if (!wasSent && !readSetting("CINNABAR_PROXY")) unsent.add(failure);
            throw failure;
        }
    }

    /** @param {Address} address @param {Request} request */
    #start(address, { path, headers, body, background }) {
        const options = { ...address, path, headers, method: body ? "POST" : "GET", agent: this.#agent, signal: background };
        if ("socketPath" in address) {
            // The full path may be too long for a socket.
            const socketPath = process.cwd() === FIRST_DIRECTORY ? address.socketPath : resolvePath(FIRST_DIRECTORY, address.socketPath);
            return http.request({ ...options, socketPath });
        }

        // The cluster may have rotated its CA.
        const ca = readFileIn("CINNABAR_CA_FILE");
        return https.request({ ...options, ca, servername: this.#tlsName, minVersion: "TLSv1.3", rejectUnauthorized: true });
    }

    /** @param {string} name @param {{status: number, headers: http.IncomingHttpHeaders, text: string}} response @returns {Response} */
    #parse(name, { status, headers, text }) {
        if (status === 304) return { headers, body: undefined };
        let body;
        try {
            body = JSON.parse(text);
        } catch {
            // The parser's message would quote the response.
        }
        if (status === 200 && body) return { headers, body };

        const isTransient = TRANSIENT_STATUSES.includes(status);
        if (body?.error?.kind) throw new (isTransient ? TransientError : this.#rejection)(`${name}: ${body.error.message}`, body.error);
        const message = `${name} sent status ${status}: it is the wrong kind of server, or older than 0.5`;
        throw new (isTransient ? TransientError : ServerError)(message, { kind: "unsupported" });
    }
}

function makeTlsAgent() {
    const proxy = readSetting("CINNABAR_PROXY");
    if (!proxy || proxy === "none") return new https.Agent({ keepAlive: true });
    if (!proxy.startsWith("http://") || !URL.canParse(proxy)) throw new CinnabarError("set CINNABAR_PROXY to http://[USER:PASSWORD@]HOST:PORT");
    return new https.Agent({ keepAlive: true, proxyEnv: { HTTPS_PROXY: proxy }, timeout: RESPONSE_MS });
}

/** @param {http.ClientRequest} outgoing @param {Request} request */
async function receive(outgoing, { body, timeoutMs, background }) {
    const { promise, resolve, reject } = /** @type {PromiseWithResolvers<http.IncomingMessage>} */ (Promise.withResolvers());
    const limit = (/** @type {number} */ ms) => setTimeout(() => outgoing.destroy(new Error("timed out")), ms).unref();
    const responding = limit(Math.max(100, Math.min(timeoutMs, RESPONSE_MS)));
    /** @type {NodeJS.Timeout | undefined} */
    let connecting;

    outgoing.on("error", reject).on("response", resolve).end(body);
    outgoing.on("socket", (socket) => {
        if (background) socket.unref();
        if (socket.connecting && "encrypted" in socket) {
            connecting = limit(CONNECT_MS);
            socket.once("secureConnect", () => clearTimeout(connecting));
        }
    });
    try {
        const response = await promise;
        return { status: response.statusCode ?? 0, headers: response.headers, text: Buffer.concat(await response.toArray()).toString() };
    } finally {
        clearTimeout(responding);
        clearTimeout(connecting);
    }
}
