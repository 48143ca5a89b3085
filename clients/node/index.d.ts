/** An app's variables at one moment. They never change, and logging them shows no value. */
export interface Values extends Iterable<[string, string]> {
    /** Throws if the app has no such variable and there is no fallback, or if the value is binary. */
    get(name: string, fallback?: string): string;
    getBytes(name: string): Uint8Array;
    has(name: string): boolean;
}

/** An app's variables, which are kept up to date in the background. Reading one makes no call. */
export interface App extends Pick<Values, "get" | "has"> {
    /** Returns all variables at one moment. Use this for values that belong together, if there is an `await` between them. */
    snapshot(): Values;
    /**
     * Calls `callback` with the new values after each change. Other code sees them once all callbacks have finished.
     *
     * If a callback throws during a rollout, the callbacks get the old values again, and the rollout is rolled back. Otherwise the new
     * values apply anyway, and the edge reports this process as failing.
     */
    onChange(callback: (values: Values) => unknown): void;
    /**
     * Like `onChange`, but first calls `callback` with the present values, and rejects with its error. If those values are being rolled
     * out, that error also rolls them back.
     */
    follow(callback: (values: Values) => unknown): Promise<void>;
    /** Stops following changes. A process need not call this before it exits. */
    close(): void;
}

export interface LoadOptions {
    /** How long to retry while the edge is unavailable. The default is 10 seconds. */
    timeoutMs?: number;
    /** Gets the messages about failed callbacks and lost edges. The default is `console.warn`. */
    log?: (message: string) => void;
}

/** Reads an app's variables from an edge, and follows their changes. Name the app if this user may read several. */
export function load(app?: string, options?: LoadOptions): Promise<App>;

/** A value with conditions or options. The fields are those of `SecretPut` in the API reference. */
export interface Put {
    value: string | Uint8Array;
    etag?: string;
    mustNotExist?: boolean;
    allowEmpty?: boolean;
    plain?: boolean;
    comment?: string;
    builtFrom?: string[];
}

export interface WriteOptions {
    delete?: string[];
    /** If true, the write skips the app's default rollout plan. */
    now?: boolean;
    /** If false, the call returns as soon as the write is committed. */
    wait?: boolean;
    /** Limits the whole call. Without it, the call waits for a rollout as long as that runs, and for anything else up to a minute. */
    timeoutMs?: number;
    /** Gets the cluster's warnings. The default is `console.warn`. */
    log?: (message: string) => void;
}

export interface Written {
    position: string;
    /** For each name, the condition for your next write. */
    etags: Record<string, string>;
    /** True if the values are being rolled out, and the write has not waited for that. */
    staged: boolean;
    warnings: string[];
}

/** Sets and deletes secrets of an app: all of them, or none. It returns once the values are promoted and live on every edge. */
export function write(app: string, values: Record<string, string | Uint8Array | Put>, options?: WriteOptions): Promise<Written>;

/** A failed call. It never contains a value or a token. */
export class CinnabarError extends Error {
    /** Like `reason`, a stable name to match on. */
    kind: string;
    reason: string;
    arguments: Record<string, string>;
    /** Set if a write was committed, and only the wait for it has failed. */
    position?: string;
}
