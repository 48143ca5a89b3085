// The browser and the steps that all walks share. A script with walks is run as `node SCRIPT WALK LINK`, and exits with 0 if all goes as expected.
import assert from "node:assert/strict";
import { execFileSync } from "node:child_process";
import { resolve } from "node:path";

import { findViolations, openBrowser } from "./browser.mjs";

/** @typedef {import("playwright-core").Locator} Locator */

export const [walk, signInLink] = process.argv.slice(2);
export const browserFolder = resolve("chromium");
/** @type {string[]} */
export const problems = [];
export const { context, page } = await openBrowser(browserFolder, problems);

export const link = (/** @type {string} */ name) => page.getByRole("link", { name, exact: true }).first();
export const button = (/** @type {string} */ name) => page.getByRole("button", { name, exact: true }).first();
export const radio = (/** @type {string} */ name) => page.getByRole("radio", { name, exact: true });
export const field = (/** @type {string} */ name) => page.getByLabel(name, { exact: true });
export const accounts = page.getByRole("link", { name: /^Account / });
export const see = (/** @type {string | RegExp} */ text) => page.getByText(text).filter({ visible: true }).first().waitFor();

export async function checkAccessibility() {
    problems.push(...(await findViolations(page)).map((violation) => `${page.url()}: ${violation}`));
}

/**
 * Does something that leads to another page, and waits until that has loaded.
 * @param {() => Promise<unknown>} action
 */
export async function leave(action) {
    await Promise.all([page.waitForEvent("load"), action()]);
}

/** @param {Locator[]} targets */
export async function follow(...targets) {
    for (const target of targets) await leave(() => target.click());
}

/**
 * Runs a command as a colleague, and returns what it prints.
 * @param {string} line
 */
export function runAsColleague(line, input = "") {
    return execFileSync(process.env.CINNABAR_BINARY ?? "", line.split(" "), { input, stdio: "pipe" }).toString();
}

/** @param {Record<string, (() => Promise<void>)[]>} walks */
export async function run(walks) {
    try {
        for (const part of walks[walk] ?? assert.fail("there is no such walk")) await part();
        assert.deepEqual(problems, []);
    } catch (error) {
        if (!page.isClosed()) console.error(`At ${page.url()}, after ${JSON.stringify(problems)}:\n${await page.locator("body").ariaSnapshot()}`);
        throw error;
    } finally {
        await context.close();
    }
}
