// Usage: write.mjs STORE NAME. Creates or updates a secret with each line of stdin.
import { randomUUID } from "node:crypto";
import { readFileSync } from "node:fs";
import { createInterface } from "node:readline";
import { setTimeout as sleep } from "node:timers/promises";
import { promisify } from "node:util";
import * as grpc from "@grpc/grpc-js";
import { loadSync } from "@grpc/proto-loader";

const { CONTROL = "", CA_FILE = "", TOKEN_FILE = "" } = process.env;
const files = ["secrets", "receipts", "error"].map((name) => `cinnabar/v1/${name}.proto`);
// Without keepCase, `expect_version` is silently dropped, and the write is unconditional.
const definition = loadSync(files, { includeDirs: ["proto"], keepCase: true, longs: String, enums: String, defaults: true });
const api = /** @type {any} */ (grpc.loadPackageDefinition(definition)).cinnabar.v1;

const target = CONTROL.includes(",") ? `ipv4:${CONTROL}` : CONTROL;
const tls = grpc.credentials.createSsl(readFileSync(CA_FILE));
const options = {
    "grpc.ssl_target_name_override": "control.cinnabar.internal",
    "grpc.keepalive_time_ms": 10_000,
    "grpc.keepalive_timeout_ms": 5000,
    "grpc.service_config": JSON.stringify({ loadBalancingConfig: [{ round_robin: {} }] }),
};
const [secrets, receipts] = [api.Secrets, api.Receipts].map((Service) => new Service(target, tls, options));
const metadata = new grpc.Metadata();
metadata.set("authorization", `Bearer ${readFileSync(TOKEN_FILE, "utf8").trim()}`);
const temporary = [grpc.status.UNAVAILABLE, grpc.status.DEADLINE_EXCEEDED, grpc.status.ABORTED, grpc.status.CANCELLED];

/**
 * Retries for a minute. Every attempt has the same request_id, so a write is applied once. Returns null if the secret does not exist.
 * @param {Record<string, Function>} service
 * @param {string} method
 * @param {object} request
 * @returns {Promise<any>}
 */
async function call(service, method, request) {
    for (const end = Date.now() + 60_000; ; ) {
        try {
            return await promisify(service[method]).call(service, request, metadata, { deadline: Date.now() + 10_000 });
        } catch (thrown) {
            const error = /** @type {grpc.ServiceError} */ (thrown);
            const detail = api.ErrorDetail.deserialize(error.metadata.get("cinnabar-error-bin")[0] ?? Buffer.alloc(0));
            if (detail.reason === "no_secret") return null;
            if (!(temporary.includes(error.code) || detail.kind === "ERROR_KIND_BUSY") || Date.now() > end) {
                console.error(`${detail.reason || grpc.status[error.code]}: ${error.details}`);
                process.exit(1);
            }
            await sleep(Math.max(Number(detail.retry_after_ms), 200));
        }
    }
}

const store = { store: process.argv[2] };
const name = process.argv[3];
let last = null;

for await (const line of createInterface({ input: process.stdin })) {
    // A string in place of a Buffer would be decoded as Base64.
    const value = Buffer.from(line);
    const update = { secret: { ...store, secret: name }, value, expect_version: last?.version, request_id: randomUUID() };
    last = await call(secrets, "SetValue", update);
    if (!last) {
        const created = await call(secrets, "Create", { store, secrets: [{ name, value }], request_id: randomUUID() });
        last = { version: created.secrets[0].current_version, receipt: created.receipt };
    }
}

if (!last) {
    console.error("stdin is empty");
    process.exit(1);
}
if (last.rollout) {
    console.error(`version ${last.version} is being rolled out in stages, so the old value is still in use`);
    process.exit(1);
}
for (let attempt = 0; attempt < 6; attempt++) {
    const live = await call(receipts, "WaitLive", { position: last.receipt.position, store, deadline_ms: 5000 });
    if (live.edges_live >= live.edges_known && !live.controls_unheard) {
        console.log(`version ${last.version} is live on ${live.edges_live} edges`);
        process.exit(0);
    }
}
console.error(`version ${last.version} is saved, but has not reached every edge`);
process.exit(1);
