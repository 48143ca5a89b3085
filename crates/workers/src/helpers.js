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

/** @type {Map<string, number>} The failed requests in a row with the ordinary value of each path. */
const oldValueErrors = new Map();

/**
 * Tells the edge how a request has ended that read a rollout candidate.
 * @param {Env} env
 * @param {Trace} trace
 * @param {string} path
 * @param {unknown} candidate
 */
async function reportResult(env, { exceptions, outcome, event }, path, candidate) {
  const failed = exceptions.length > 0 || outcome === "exception" || (event?.response?.status ?? 0) >= 500;
  const errors = oldValueErrors.get(path) ?? 0;
  if (candidate === null) {
    oldValueErrors.set(path, failed ? errors + 1 : 0);
  } else if (failed ? errors < 3 : outcome === "ok") {
    const url = `http://edge${path}?result=${failed ? "error" : "success"}&version=${Number(candidate)}`;
    // The next request repeats a lost report.
    await env.EDGE.fetch(url, { method: "POST" }).then((response) => response.text()).catch(() => {});
  }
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
      for (const [path, candidate] of reads) await reportResult(env, trace, path, candidate);
    }
  },
};
