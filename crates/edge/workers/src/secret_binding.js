// @ts-check
// The object behind each secret in `env`. It runs inside the Worker's request, so its note reaches the tail in `helpers.js` together
// with that request's exceptions. Other requests, such as health checks, then say nothing about the secret.

// A Worker may replace `console.debug` later.
const note = console.debug.bind(console);

/** @param {{ secret: { read(): Promise<{ value: string, path: string, candidate: string | null }> } }} env */
export default function makeBinding(env) {
  let sampled = 0;
  // The binding stays a service stub, so that a Worker can still pass it on in `props`.
  return Object.defineProperty(env.secret, "get", {
    async value() {
      const { value, path, candidate } = await env.secret.read();
      // A few requests a second show whether the Worker fails with the old value too.
      if (candidate !== null || Math.abs(Date.now() - sampled) >= 250) {
        sampled = Date.now();
        note("cinnabar:read", path, candidate);
      }
      return value;
    },
  });
}
