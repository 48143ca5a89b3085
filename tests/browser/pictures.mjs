// Takes the pictures for `scripts/generate/dashboard-pictures`, which starts the cluster and describes the options.
import { execFileSync } from "node:child_process";
import { mkdirSync } from "node:fs";
import { join } from "node:path";
import { createInterface } from "node:readline";
import { parseArgs } from "node:util";

import { findViolations, openBrowser, signIn } from "./browser.mjs";

/** Of several pages of one kind, the one with most of these names in its address has the most to show. */
const FAVOURITES = ["/production", "/production/secrets", "/DATABASE_URL", "/shop", "/api"];
/** The README shows this kind of page. */
const COVER = "apps";

const [browserFolder, coverFile, ...firstWords] = process.argv.slice(2);

/** @param {string[]} args */
function readOptions(args) {
    const { values, positionals } = parseArgs({
        args,
        allowPositionals: true,
        options: {
            pages: { type: "string", default: "" },
            widths: { type: "string", default: "1280,390" },
            schemes: { type: "string", default: "light,dark" },
            stylesheet: { type: "string" },
            "no-axe": { type: "boolean" },
            again: { type: "boolean" },
        },
    });
    const widths = values.widths.split(",").map(Number);
    const schemes = /** @type {const} */ (["light", "dark"]).filter((scheme) => values.schemes.split(",").includes(scheme));
    if (!widths.every((width) => width >= 200) || schemes.length === 0 || positionals.length > 1) {
        throw new Error("give one folder, widths of at least 200 pixels, and the schemes light, dark or both");
    }
    return { ...values, folder: positionals.at(0), pages: values.pages.split(","), widths, schemes };
}

/**
 * Names the kind of a page by its address without the names in it, such as `secret-edit` or `store-due`.
 * @param {URL} url
 */
function nameKind(url) {
    const path = url.pathname
        .replace(/^\/s\/\w+/, "")
        .replace(/^\/accounts\/[^/]+/, "")
        .replace(/^\/stores\/[^/]+\/secrets\/[^/]+/, "/secret")
        .replace(/^\/(store|worker)s\/[^/]+/, "/$1")
        .replace(/^\/consumers\/[^/]+\/[^/]+/, "/consumer")
        .replace(/^\/apps\/[^/]+\/[^/]+/, "/app");
    const query = [...url.searchParams].map(([name, value]) => (["view", "show"].includes(name) ? value : name));
    return [...path.split("/"), ...query.sort()].filter(Boolean).join("-");
}

/** @param {URL} url */
function rank(url) {
    return FAVOURITES.filter((name) => url.pathname.includes(name)).length;
}

/**
 * Follows links until no new kind of page turns up, and returns an address for each kind.
 * @param {import("playwright-core").BrowserContext} context
 * @param {URL} start
 */
async function findPages(context, start) {
    /** @type {Map<string, URL>} */
    const seen = new Map();
    // A set visits what is added while it is walked, and each address once.
    const addresses = new Set([start.href]);
    for (const address of addresses) {
        const url = new URL(address);
        const [kind, known] = [nameKind(url), seen.get(nameKind(url))];
        if (url.origin !== start.origin || (known && rank(known) >= rank(url))) continue;
        const answer = await context.request.get(url.href, { maxRedirects: 0 });
        const { location, "content-type": type } = answer.headers();
        if (location) addresses.add(new URL(location, url).href);
        if (!type?.startsWith("text/html")) continue;
        seen.set(kind, url);
        for (const [, link] of (await answer.text()).matchAll(/<a [^>]*href="([^"#]+)"/g)) {
            addresses.add(new URL(link.replaceAll("&amp;", "&"), url).href);
        }
    }
    return new Map([...seen].map(([kind, url]) => [kind, url.href]));
}

/** @type {string[]} */
const problems = [];
let options = readOptions(firstWords);
const { context, page } = await openBrowser(browserFolder, problems);
await page.route("**/assets/style.css", (route) => (options.stylesheet ? route.fulfill({ path: options.stylesheet }) : route.continue()));

/**
 * Saves the page as it is now in every width and scheme, and notes what is wrong with it.
 * @param {string} folder
 * @param {string} name
 * @param {boolean} fullPage
 */
async function takePictures(folder, name, fullPage) {
    for (const width of options.widths) {
        await page.setViewportSize({ width, height: 800 });
        for (const colorScheme of options.schemes) {
            const picture = `${name}.${width}.${colorScheme}`;
            await page.emulateMedia({ colorScheme });
            await page.screenshot({ path: join(folder, `${picture}.png`), fullPage });
            const violations = options["no-axe"] ? [] : await findViolations(page);
            if (await page.evaluate(() => document.documentElement.scrollWidth > innerWidth)) violations.push("is wider than the window");
            problems.push(...violations.map((violation) => `${picture}: ${violation}`));
        }
    }
    console.log(name);
}

/**
 * Opens a page, and waits until its script has filled it in.
 * @param {string} url
 */
async function visit(url) {
    await page.goto(url);
    await page.waitForFunction(() => !document.querySelector("[data-poll]:empty"));
}

/**
 * Takes pictures of a page, and of each kind of dialog on it.
 * @param {string} folder
 * @param {string} kind
 * @param {string} url
 * @param {Set<string>} shownDialogs
 */
async function showPage(folder, kind, url, shownDialogs) {
    await visit(url);
    await takePictures(folder, kind, true);
    for (const button of await page.locator("button[command=show-modal]:visible").all()) {
        const label = (await button.innerText()).toLowerCase().replace(/\W+/g, "-");
        const dialog = `${kind.split("-")[0]}-dialog-${label}`;
        if (shownDialogs.has(dialog)) continue;
        shownDialogs.add(dialog);
        await button.click();
        await takePictures(folder, dialog, false);
        await page.keyboard.press("Escape");
    }
}

/** @param {Map<string, string>} pages */
async function showAll(pages) {
    if (options.folder === undefined) {
        await page.setViewportSize({ width: 1280, height: 800 });
        await page.emulateMedia({ colorScheme: "light" });
        await visit(pages.get(COVER) ?? "");
        await page.screenshot({ path: coverFile });
        console.log(coverFile);
    } else {
        mkdirSync(options.folder, { recursive: true });
        const shownDialogs = new Set();
        for (const [kind, url] of pages) {
            if (options.pages.some((word) => kind.includes(word))) await showPage(options.folder, kind, url, shownDialogs);
        }
    }
    problems.forEach((problem) => console.error(problem));
    console.log(`done, with ${problems.length} problems`);
    process.exitCode = problems.splice(0).length > 0 ? 1 : 0;
}

try {
    const link = execFileSync(process.env.CINNABAR_BINARY ?? "cinnabar", ["dashboard"], { stdio: "pipe" }).toString().trim();
    await signIn(page, link);
    const pages = await findPages(context, new URL(page.url()));
    pages.set("apps-search", `${pages.get("apps")}?search=billing`).set("apps-search-variable", `${pages.get("apps")}?search=sepa`);
    pages.set("people-person", `${pages.get("people")}?person=jonas@acme.example`);
    pages.set("store-search", `${pages.get("store")}?search=key`).set("sign-in", new URL("/sign-in", link).href);
    await showAll(pages);
    if (options.again) {
        for await (const line of createInterface({ input: process.stdin })) {
            options = readOptions([...firstWords, ...line.split(" ").filter(Boolean)]);
            await showAll(pages);
        }
    }
} finally {
    await context.close();
}
