// Starts Chromium for the dashboard's tests and pictures. CINNABAR_CLIENTS names the folder that `scripts/lib/clients` has filled.
import { mkdirSync, writeFileSync } from "node:fs";
import { createRequire } from "node:module";
import { join } from "node:path";

/** @typedef {import("playwright-core").Page} Page */

const clients = process.env.CINNABAR_CLIENTS ?? "target/clients";
const load = createRequire(join(clients, "node-browser/package.json"));
/** @type {typeof import("playwright-core")} */
const playwright = load("playwright-core");
/** @type {typeof import("axe-core")} */
const axe = load("axe-core");

/**
 * Writes a configuration in which the system's fonts are those that were unpacked with the browser, and returns its path.
 * @param {string} folder
 */
function configureFonts(folder) {
    const families = { "system-ui": "Inter", "sans-serif": "Inter", sans: "Inter", "ui-monospace": "JetBrains Mono", monospace: "JetBrains Mono" };
    const aliases = Object.entries(families).map(
        ([generic, font]) => `<alias binding="same"><family>${generic}</family><prefer><family>${font}</family></prefer></alias>`,
    );
    const fonts = `<dir>${join(clients, "browser/files/usr/share/fonts")}</dir><cachedir>${join(clients, "cache/fonts")}</cachedir>`;
    const file = join(folder, "fonts.conf");
    writeFileSync(file, `<fontconfig>${fonts}${aliases.join("")}</fontconfig>`);
    return file;
}

/**
 * Starts a browser that keeps its profile in `folder`, as a person's browser does. Errors in its console are added to `problems`.
 * @param {string} folder
 * @param {string[]} problems
 */
export async function openBrowser(folder, problems) {
    mkdirSync(folder, { recursive: true });
    const context = await playwright.chromium.launchPersistentContext(join(folder, "profile"), {
        executablePath: join(clients, "browser/bin/chromium"),
        args: [
            // The browser can reach nothing but this machine.
            "--no-proxy-server",
            "--host-resolver-rules=MAP * ~NOTFOUND, EXCLUDE localhost, EXCLUDE 127.0.0.1",
            // It starts fewer processes, which saves time.
            "--disable-gpu",
            "--disable-software-rasterizer",
            "--renderer-process-limit=1",
        ],
        // People's browsers keep pages for Back, with what was typed into them.
        ignoreDefaultArgs: ["--disable-back-forward-cache"],
        env: { PATH: process.env.PATH, HOME: folder, FONTCONFIG_FILE: configureFonts(folder), LANG: "en_US.UTF-8" },
        viewport: { width: 1280, height: 800 },
        ignoreHTTPSErrors: true,
        reducedMotion: "reduce",
        timezoneId: "UTC",
    });
    context.setDefaultTimeout(60_000);
    context.on("weberror", (error) => problems.push(`${error.page()?.url()}: ${error.error()}`));
    context.on("console", (message) => {
        if (message.type() === "error") problems.push(`${message.location().url}: ${message.text()}`);
    });
    return { context, page: context.pages()[0] };
}

/**
 * Follows a link that `cinnabar dashboard` has printed.
 * @param {Page} page
 * @param {string} link
 */
export async function signIn(page, link) {
    await page.goto(link);
    await page.getByRole("button", { name: "Sign in", exact: true }).click();
    await page.waitForURL((url) => !url.pathname.endsWith("/sign-in"));
}

/**
 * Returns one line for each rule of accessibility that the page breaks.
 * @param {Page} page
 */
export async function findViolations(page) {
    // The page's policy refuses a script element, and the tests must not switch that policy off.
    if (!(await page.evaluate("'axe' in window"))) await page.evaluate(axe.source);
    /** @type {import("axe-core").AxeResults} */
    const { violations } = await page.evaluate("axe.run({ resultTypes: ['violations'], preload: false })");
    return violations.map(({ id, nodes }) => {
        const first = nodes[0].failureSummary?.replace(/\s+/g, " ");
        return `${id} at ${nodes.slice(0, 3).map((node) => node.target).join(", ")} (${nodes.length} in all): ${first}`;
    });
}
