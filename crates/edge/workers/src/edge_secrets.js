// Stands behind each secret in `env`. It runs apart from the worker's own code, which can call `get` and nothing else.
import { WorkerEntrypoint } from "cloudflare:workers";

export class SecretsStoreSecret extends WorkerEntrypoint {
  async get() {
    return (await this.#fetch({})).response.text();
  }

  /**
   * Returns the value, and what `secret_binding.js` needs to report the result of the request.
   * @returns {Promise<{ value: string, path: string, candidate: string | null }>}
   */
  async read() {
    const { response, path } = await this.#fetch({ "cinnabar-reader": "requests" });
    const candidate = response.headers.has("cinnabar-fallback-version") ? response.headers.get("cinnabar-version") : null;
    return { value: await response.text(), path, candidate };
  }

  /** @param {Record<string, string>} headers */
  async #fetch(headers) {
    const { store_id, secret_name } = this.ctx.props;
    const path = this.env.PATHS[`${store_id}/${secret_name}`] ?? this.env.PATHS["*"]?.replace("*", encodeURIComponent(secret_name));
    if (path === undefined) throw new Error(`Secret "${secret_name}" not found`);
    let response;
    try {
      response = await this.env.EDGE.fetch(`http://edge${path}`, { headers });
    } catch {
      throw new Error(`Secret "${secret_name}" cannot be read now: the edge is unreachable`);
    }
    if (response.ok) return { response, path };
    const said = await response.json().catch(() => undefined);
    if (response.status === 404) throw new Error(`Secret "${secret_name}" not found`);
    throw new Error(`Secret "${secret_name}" cannot be read: ${said?.error?.message ?? `the edge returned ${response.status}`}`);
  }
}

export default {};
