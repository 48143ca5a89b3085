// @ts-check
// Our own services in each workerd. They share one module, because each module costs an isolate.

/** @type {(part: unknown) => string} */
const show = (part) => (typeof part === "string" ? part : JSON.stringify(part));

/** Stands in for a worker that is bound and does not run. It also answers the runner's probes. */
export default {
  fetch: () => new Response("this Worker is not deployed here, or failed to start\n", { status: 503 }),
};

/** A cache that keeps nothing: it takes each `put`, misses at each `match`, and finds nothing to `delete`. */
export const cache = {
  /** @param {Request} request */
  async fetch(request) {
    await request.body?.pipeTo(new WritableStream());
    if (request.method === "GET") return new Response(null, { status: 504, headers: { "CF-Cache-Status": "MISS" } });
    return new Response(null, { status: request.method === "PUT" ? 204 : 404 });
  },
};

/**
 * @typedef {{ MARK: string, EDGE: { fetch: typeof fetch } }} Env
 * @typedef {object} Trace
 * @property {{ level: string, message: unknown }[]} logs
 * @property {{ name: string, message: string, stack?: string }[]} exceptions
 * @property {string} outcome
 * @property {{ response?: { status: number } } | null} event
 */

/** Tells whether most recent requests have failed, and in which way. */
class Series {
  error = "";
  count = 0;

  /** @param {string} error Empty for a success. */
  add(error) {
    this.count = error ? Math.min(this.count + 1, 6) : Math.max(this.count - 1, 0);
    this.error = error || this.error;
  }

  /** @param {string} error */
  explains(error) {
    return this.count >= 3 && error === this.error;
  }
}

/**
 * For each secret: the candidate that it read last, and the requests that did or did not read it.
 * @type {Map<string, { candidate: unknown, oldReads: Series, oldOthers: Series, others: Series }>}
 */
const secrets = new Map();

/**
 * Tells the edge what a request says about a rollout candidate. Errors that began with the old value say nothing.
 * @param {Env} env
 * @param {Trace} trace
 * @param {string} path
 * @param {unknown} read The candidate's version, null for an ordinary value, and undefined if the request noted no read.
 */
async function reportResult(env, { exceptions, outcome, event }, path, read) {
  const secret = secrets.get(path) ?? { candidate: null, oldReads: new Series(), oldOthers: new Series(), others: new Series() };
  secrets.set(path, secret);
  const status = event?.response?.status ?? 0;
  const isRejected = read !== undefined && (status === 401 || status === 403);
  // Numbers in a message often differ from request to request.
  const error = exceptions[0]?.message.replace(/\w*\d\w*/g, "0") || (exceptions.length || status >= 500 || isRejected ? `${status}` : "");
  if (read === undefined) secret.others.add(error);
  else secret.candidate = read;
  const old = read === undefined ? secret.oldOthers : secret.oldReads;
  if (secret.candidate === null) return old.add(error);
  // A Worker that caches the value fails in requests that do not read it.
  const counts = read === undefined ? secret.others.explains(error) : error || (outcome === "ok" && status < 400);
  if (!counts || old.explains(error)) return;
  const url = `http://edge${path}?result=${error ? "error" : "success"}&version=${Number(secret.candidate)}`;
  // The next request repeats a lost report.
  const response = await env.EDGE.fetch(url, { method: "POST" }).catch(() => undefined);
  if (response?.status === 409) secret.candidate = null;
  await response?.body?.cancel();
}

/** Hears what each worker logs, and writes it down with the worker's name. MARK tells these lines from those that a worker writes. */
export const log = {
  /**
   * @param {Trace[]} traces
   * @param {Env} env
   * @param {{ props: { worker: string, version: string, paths: string[] } }} ctx
   */
  async tail(traces, env, ctx) {
    const { worker, version, paths } = ctx.props;
    /** @type {(level: string, text: string) => void} */
    const write = (level, text) => console.log(env.MARK + JSON.stringify({ worker, version, level, text: text.toWellFormed() }));
    for (const trace of traces) {
      const reads = new Map();
      for (const { level, message } of trace.logs) {
        const parts = [message].flat();
        // A Worker can forge such a note, but only about its own secrets.
        if (parts[0] === "cinnabar:read" && paths.some((path) => path === parts[1])) reads.set(parts[1], parts[2]);
        else write(level, parts.map(show).join(" "));
      }
      for (const { name, message, stack } of trace.exceptions) write("error", `uncaught ${name}: ${message}${stack ? `\n${stack}` : ""}`);
      await Promise.all(paths.map((path) => reportResult(env, trace, path, reads.get(path))));
    }
  },
};
