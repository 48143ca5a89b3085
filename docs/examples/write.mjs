// Usage: write.mjs STORE. Each line of stdin has a user and a password, which are written together.
import { randomUUID } from "node:crypto";
import { readFileSync } from "node:fs";
import { createInterface } from "node:readline";
import { promisify } from "node:util";
import * as grpc from "@grpc/grpc-js";
import { loadSync } from "@grpc/proto-loader";

// Without keepCase, fields such as `request_id` and `must_not_exist` are silently dropped.
const definition = loadSync("cinnabar/v1/secrets.proto", { includeDirs: ["proto"], keepCase: true, longs: String, defaults: true });
const { Secrets } = /** @type {any} */ (grpc.loadPackageDefinition(definition)).cinnabar.v1;

const { CONTROL = "", CA_FILE = "", TOKEN_FILE = "" } = process.env;
const secrets = new Secrets(CONTROL.includes(",") ? `ipv4:${CONTROL}` : CONTROL, grpc.credentials.createSsl(readFileSync(CA_FILE)), {
    "grpc.service_config": readFileSync("service-config.json", "utf8"),
    "grpc.ssl_target_name_override": "control.cinnabar.internal",
    "grpc.per_rpc_retry_buffer_size": 9 << 20,
    "grpc.keepalive_time_ms": 10_000,
    "grpc.keepalive_timeout_ms": 5000,
});
const token = new grpc.Metadata({ waitForReady: true });
token.set("authorization", `Bearer ${readFileSync(TOKEN_FILE, "utf8").trim()}`);

for await (const line of createInterface({ input: process.stdin })) {
    // A string in place of a Buffer would be decoded as Base64.
    const [user, password] = line.split(/ (.*)/).map((text) => Buffer.from(text));
    const put = [{ name: "DB_USER", value: user }, { name: "DB_PASSWORD", value: password }];
    const request = { store: { store: process.argv[2] }, put, wait_ms: 5000, request_id: randomUUID() };
    const reply = await promisify(secrets.Write).call(secrets, request, token, { deadline: Date.now() + 60_000 });

    for (const warning of reply.warnings) console.error(`warning: ${warning.message}`);
    const state = reply.rollout ? "staged" : "live";
    console.log(`version ${reply.secrets[1].version} is ${state} on ${reply.live.edges_live} of ${reply.live.edges_known} edges`);
}

// An unfinished TLS handshake with a frozen node would keep the process alive, even after `secrets.close()`.
process.stdout.write("", () => process.exit());
