// Writes an app's secrets through a control node.
import { randomUUID } from "node:crypto";
import { getEnvironmentData, setEnvironmentData } from "node:worker_threads";
import { CinnabarError, ServerError, Servers, TransientError, parseAddresses, readSetting, readToken, unsent, warn } from "./servers.js";

// Every control node has this name in its certificate, and no edge can obtain it.
const CONTROL_NAME = "control.cinnabar.internal";
const PATIENCE_MS = 60_000;
const WAIT_STEP_MS = 5000;
const WITHHELD = "withheld";

/** @type {Map<string, Servers>} */
const clusters = new Map();

/** Keeps the operator's token from child processes. They find a placeholder, so that they do not act with another token instead. */
function takeToken() {
    const given = readSetting("CINNABAR_TOKEN");
    // Worker threads inherit this.
    if (given && given !== WITHHELD) setEnvironmentData("cinnabar-client", given);
    for (const variable of ["CINNABAR_TOKEN", "CINNABAR_CONTEXT_TOKEN"]) {
        if (process.env[variable]) process.env[variable] = WITHHELD;
    }
    return String(getEnvironmentData("cinnabar-client") ?? given);
}

takeToken();

/** @type {typeof import("./index.d.ts").write} */
export async function write(app, values, { delete: names = [], now = false, wait = true, timeoutMs, log = warn } = {}) {
    const store = { account: readSetting("CINNABAR_ACCOUNT"), store: app };
    const put = (values instanceof Map ? [...values] : Object.entries(values)).map(([name, value]) => encodePut(name, value));
    const request = { store, put, delete: names.map((name) => ({ name })), plan: now ? {} : undefined, request_id: randomUUID() };
    const deadline = performance.now() + (timeoutMs ?? PATIENCE_MS);

    const reply = await call("/v1/write", request, deadline).catch((error) => {
        const isUnknown = error instanceof TransientError || error instanceof ServerError;
        const outcome = unsent.has(error) ? "was not sent" : "may or may not have been applied";
        throw isUnknown ? new CinnabarError(`the write ${outcome}: ${error.message}`, error) : error;
    });
    const warnings = reply.warnings.map((/** @type {{message: string}} */ warning) => warning.message);
    for (const warning of warnings) log(warning);

    const { rollout, receipt, secrets } = reply;
    const position = `${receipt.position.generation}.${receipt.position.revision}`;
    const waiting = wait && waitUntilLive(rollout ? { store, rollout } : { store, ...receipt }, deadline, timeoutMs === undefined);
    const live = await Promise.resolve(waiting).catch((error) => {
        throw Object.assign(new CinnabarError(`the write was committed, but the wait has failed: ${error.message}`, error), { position });
    });
    const findEtag = (/** @type {Record<string, string>} */ { id, name, etag }) => [name, live.etags?.[id] ?? etag];
    return { position, etags: Object.fromEntries(secrets.map(findEtag)), staged: Boolean(rollout) && !wait, warnings };
}

/** @param {string} name @param {string | Uint8Array | import("./index.d.ts").Put} given */
function encodePut(name, given) {
    const { value, ...fields } = typeof given === "string" || given instanceof Uint8Array ? { value: given } : { ...given };
    if (!(value instanceof Uint8Array) && !(typeof value === "string" && value.isWellFormed())) {
        throw new CinnabarError("each value must be valid text, or bytes. To remove a secret, name it in `delete`");
    }
    if ("etag" in fields && !fields.etag) throw new CinnabarError("an etag is empty: leave it out to write without that condition");
    return { ...fields, name, base64: Buffer.from(value).toString("base64") };
}

/** @param {object} request @param {number} deadline @param {boolean} isPatient */
async function waitUntilLive(request, deadline, isPatient) {
    for (;;) {
        const step = Math.max(1, Math.ceil(Math.min(WAIT_STEP_MS, deadline - performance.now())));
        try {
            return await call("/v1/wait", { ...request, deadline_ms: step }, deadline + 1000);
        } catch (error) {
            const { reason } = /** @type {CinnabarError} */ (error);
            // A rollout outlasts an outage of the control plane.
            const mayStillRun = reason === "rollout_running" || ("rollout" in request && error instanceof TransientError);
            if (mayStillRun && isPatient) deadline = performance.now() + PATIENCE_MS;
            else if (!["rollout_running", "committed_not_live"].includes(reason) || performance.now() >= deadline) throw error;
        }
    }
}

/** @param {string} path @param {object} request @param {number} deadline */
async function call(path, request, deadline) {
    const nodes = readSetting("CINNABAR_CONTROL");
    const servers = clusters.get(nodes) ?? new Servers(parseAddresses("CINNABAR_CONTROL", ""), CinnabarError, CONTROL_NAME);
    clusters.set(nodes, servers);
    const body = JSON.stringify(request);

    const response = await servers.retry(() => {
        const bearer = readToken("CINNABAR_TOKEN", takeToken());
        if (!bearer || bearer === WITHHELD) {
            const message = bearer
                ? "a parent process has withheld CINNABAR_TOKEN: set CINNABAR_TOKEN_FILE instead"
                : "set CINNABAR_TOKEN_FILE or CINNABAR_TOKEN, or run this under `cinnabar context exec`";
            throw new CinnabarError(message, { kind: "unauthenticated" });
        }
        const headers = { authorization: `Bearer ${bearer}`, "content-type": "application/json" };
        return { path, headers, body, timeoutMs: deadline - performance.now() };
    }, deadline);
    return response.body;
}
