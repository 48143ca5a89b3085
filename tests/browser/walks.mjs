// Does in Chromium what people do at the dashboard: `node walks.mjs WALK LINK`.
// `tests/tests/clients/dashboard.rs` starts the cluster, puts the values into the current folder, and reads them back at an edge.
import assert from "node:assert/strict";
import { readFileSync, readdirSync, writeFileSync } from "node:fs";
import { join } from "node:path";

import { signIn } from "./browser.mjs";
import {
    accounts,
    browserFolder,
    button,
    checkAccessibility,
    context,
    field,
    follow,
    leave,
    link,
    page,
    problems,
    radio,
    run,
    runAsColleague,
    see,
    signInLink,
} from "./steps.mjs";

/** @typedef {import("playwright-core").Locator} Locator */

/**
 * Checks the CLI command below the open form.
 * @param {string} expected
 */
async function checkCommand(expected) {
    assert.equal(await page.locator("form footer code").filter({ visible: true }).textContent(), expected);
}

/**
 * Presses Tab until the target has the focus.
 * @param {Locator} target
 */
async function tabTo(target) {
    const element = await target.elementHandle();
    for (let presses = 0; !(await element?.evaluate((wanted) => wanted === document.activeElement)); presses++) {
        assert(presses < 60, `the keyboard does not reach ${target}`);
        await page.keyboard.press("Tab");
    }
}

/** @param {Locator[]} targets */
async function enter(...targets) {
    for (const target of targets) {
        await tabTo(target);
        await leave(() => page.keyboard.press("Enter"));
    }
}

/**
 * @param {Locator} target
 * @param {string} text
 */
async function type(target, text) {
    await tabTo(target);
    await page.keyboard.type(text);
}

/** The guide's three workflows, with no other input than keys. */
async function keyboard() {
    await page.goto(signInLink);
    await enter(button("Sign in"), accounts, link("shop"), link("Create secret"));
    await type(field("Name"), "ONE");
    await type(field("Value as text"), " two\nlines ");
    await tabTo(radio("Inherit from store"));
    await page.keyboard.press("ArrowRight");
    await tabTo(field("Workers"));
    assert(await field("Workers").isChecked());
    await type(field("Comment"), "typed");
    await enter(button("Save"));
    await see("Secret saved");

    await enter(link("Services"), link("shop"), link("Settings"), link("Add"));
    await type(field("Variable name"), "TYPED_ONE");
    await type(field("Search secrets"), "ONE\n");
    await radio("ONE").and(page.locator(":checked")).waitFor();
    await enter(button("Deploy"), link("Add"));

    await type(field("Variable name"), "TYPED_TWO");
    await tabTo(radio("Existing secret"));
    await page.keyboard.press("ArrowRight");
    await type(field("Name"), "TWO");
    await type(field("Value as text"), "grün");
    await enter(button("Create secret"), button("Deploy"));
    await see("Live on 1 of 1 edge");
}

/** The same workflows with the mouse. The last one saves a version, which is deployed afterwards. */
async function mouse() {
    const comment = "<script>document.title = 'ran'</script><img src=x>";
    await follow(link("Secrets"));
    await checkAccessibility();
    await follow(link("Create secret"));
    await field("Name").fill("PEM=pasted");
    await field("Comment").fill("a\u200cb");
    await checkCommand("cinnabar secret create default/NAME --comment 'a'$'\\U0000200c''b' --account shop");
    await field("Name").fill("PEM");
    await field("Value as text").fill(readFileSync("PEM", "utf8"));
    await see("4 lines, ends with a line break");
    await radio("Choose").check();
    await field("Workers").check();
    await field("Comment").fill("it's $(x) {name}");
    await radio("Generate").check();
    await checkCommand("cinnabar secret create default/PEM --generate 40 --scope workers --comment 'it'\\''s $(x) {name}' --account shop");
    await radio("Text").check();
    await field("Comment").clear();
    await checkCommand("cinnabar secret create default/PEM --scope workers --account shop");
    await field("Comment").fill(comment);
    await checkAccessibility();
    await follow(button("Save"));
    await see("Live on 1 of 1 edge");
    await see(comment);
    await checkAccessibility();
    await follow(link("default"));
    await see(comment);
    assert.equal(await page.locator("main script, main img").count(), 0);

    await page.emulateMedia({ colorScheme: "dark" });
    await follow(link("Services"), link("shop"), link("Settings"), link("Add"));
    await field("Variable name").fill("CERTIFICATE");
    await radio("PEM").check();
    await checkCommand("cinnabar worker bind shop CERTIFICATE=default/PEM --account shop");
    await checkAccessibility();
    await follow(button("Deploy"));
    await see('binding = "CERTIFICATE"');
    await checkAccessibility();

    await follow(link("Add"));
    await field("Variable name").fill("LOGIN");
    await radio("Create secret").check();
    await field("Name").fill("CRLF");
    await radio("File").check();
    await field("Value from a file").setInputFiles("CRLF");
    await checkCommand("cinnabar secret create default/CRLF --file CRLF --scope workers --account shop");
    await follow(button("Create secret"));
    await checkCommand("cinnabar worker bind shop LOGIN=default/CRLF --account shop");
    await follow(button("Save version"));
    await see("It receives no traffic until you deploy it");
    await follow(link("Deployments"));
    await button("Deploy").click();
    await follow(page.getByRole("dialog").getByRole("button", { name: "Deploy" }));
    await see("Deployment created");
}

/** Values that a careless form would damage, and the pages that no workflow passes. */
async function values() {
    await signIn(page, signInLink);
    await follow(accounts, link("shop"), link("Create secret"));
    await field("Name").fill("BINARY");
    await radio("File").check();
    await field("Value from a file").setInputFiles("BINARY");
    await follow(button("Save and add another"));
    await field("Name").fill("LONGEST");
    // Chromium takes very long to type thousands of lines, so they are put into the field at once.
    await field("Value as text").evaluate((area, text) => {
        Object.assign(area, { value: text }).dispatchEvent(new Event("input", { bubbles: true }));
    }, readFileSync("LONGEST", "utf8"));
    await see("65,536 bytes");
    await follow(button("Save"));
    await see("Secret saved");
    for (const section of ["Services", "Fleet", "Audit", "Access"]) {
        await follow(link(section));
        await checkAccessibility();
    }
}

/** Copies and cuts in the masked field, and then tries to save a mask and a reference. */
async function clipboard() {
    const area = field("Value as text");
    await follow(link("Secrets"), link("Create secret"));
    await field("Name").fill("PASTED");
    await area.fill("one\ntwo");
    for (const key of ["Control+a", "Control+c", "Delete", "Control+v"]) await area.press(key);
    assert.equal(await area.inputValue(), "one\ntwo");
    for (const key of ["Shift+ArrowLeft", "Control+x", "Control+Home", "Control+v"]) await area.press(key);
    assert.equal(await area.inputValue(), "oone\ntw");

    for (const [value, warning] of [["op://prod/db/password", "a reference to 1Password"], ["app:••••@db", "mask characters"]]) {
        await area.fill(value);
        await button("Save").click();
        await see(warning);
        await field("Save this value anyway").check();
    }
    await follow(button("Save"));
    await see("Secret saved");
    assert.deepEqual(problems.splice(0).filter((problem) => !/status of 400/.test(problem)), []);
}

/** Goes back to a form, which must be empty by then. */
async function goBackToEmptyForm() {
    await page.evaluate(() => history.back());
    await page.waitForFunction(() => document.readyState === "complete" && document.querySelector("textarea"));
    assert.equal(await page.locator("textarea").inputValue(), "");
}

/** Types a marked value, makes mistakes with it, and writes down every address and answer. */
async function marker() {
    const marked = process.env.MARKER ?? assert.fail("MARKER is not set");
    /** @type {Promise<string>[]} */
    const answers = [];
    // An answer has no body if it is a redirect, or if the browser has left its page.
    const readBody = (/** @type {import("playwright-core").Response} */ answer) => answer.text().catch(() => "");
    context.on("response", (answer) => answers.push(readBody(answer).then((body) => `${answer.url()} ${JSON.stringify(answer.headers())} ${body}`)));
    await follow(link("Secrets"), link("Create secret"));
    await field("Value as text").fill(marked);
    // People paste a whole line of a .env file into the name.
    for (const [name, said] of [[`KEY=${marked}`, /Name/], ["TAKEN", /TAKEN/]]) {
        await field("Name").fill(String(name));
        await button("Save").click();
        await page.getByRole("alert").filter({ hasText: said }).waitFor();
        assert.equal(await field("Value as text").inputValue(), marked, "a refused form keeps what was typed");
    }
    // The browser logs each refusal as an error.
    assert.equal(problems.splice(0).filter((problem) => !/status of 4\d\d/.test(problem)).join("\n"), "");
    await checkAccessibility();
    await field("Name").fill("MARKED");
    await follow(button("Save"));
    await goBackToEmptyForm();
    await field("Value as text").fill(marked);
    await follow(link("Cancel"));
    await goBackToEmptyForm();

    await follow(link("Cancel"), link("Import"));
    await field("Lines to import").fill(`IMPORTED=${marked}\nTAKEN="${marked}"\n`);
    await button("Preview").click();
    await page.getByRole("row", { name: /IMPORTED .* New/ }).waitFor();
    await page.getByRole("row", { name: /TAKEN Exists/ }).waitFor();
    await checkAccessibility();
    await follow(button("Import 1 secret"));
    await see("Secrets imported");
    await goBackToEmptyForm();

    // A browser saves its open pages when it closes.
    await field("Lines to import").fill(marked);
    writeFileSync("answers.txt", (await Promise.all(answers)).join("\n"));
    await context.close();
    // The caller searches the profile for many forms of the value, but cannot search for this one.
    for (const file of readdirSync(browserFolder, { recursive: true, withFileTypes: true }).filter((entry) => entry.isFile())) {
        assert(!readFileSync(join(file.parentPath, file.name)).includes(marked, 0, "utf16le"), `${file.name} has the value`);
    }
}

/** An administrator adds the provider at PROVIDER with a rule for a group. Then a person of that group signs in there. */
async function provider() {
    const dialog = page.getByRole("dialog");
    const inDialog = (/** @type {string} */ name) => dialog.getByLabel(name, { exact: true });
    const add = dialog.getByRole("button", { name: "Add", exact: true });
    await signIn(page, signInLink);
    await follow(link("Access"), link("Issuers"));
    await button("Add issuer").click();
    await inDialog("Name").fill("company");
    await inDialog("URL").fill(process.env.PROVIDER ?? "");
    await inDialog("Client id").fill("cinnabar");
    await inDialog("Scopes").fill("groups");
    await checkAccessibility();
    await follow(add);

    await button("Add rule").click();
    await inDialog("Name").fill("ops");
    await inDialog("Claims").fill("groups=ops\n");
    await inDialog("Member").fill("operations");
    await follow(add);
    await see("member operations for 8h");
    await see("Client id cinnabar, scopes openid groups");
    await checkAccessibility();

    await follow(button("Sign out"), link("Sign in with company"));
    await page.getByPlaceholder("Enter any login").fill("ana");
    await page.getByPlaceholder("and password").fill("any");
    await follow(button("Sign-in"), button("Continue"));
    await page.getByRole("banner").getByText("reporter").waitFor();
    await follow(button("Sign out"));
    // The page may ask for news between the end of its session and its own.
    assert.deepEqual(problems.splice(0).filter((problem) => !/\/live\?.* status of 401/.test(problem)), []);
}

/**
 * Checks the page in both widths, and saves pictures of it.
 * @param {string} name
 */
async function inspect(name, fullPage = true) {
    assert(!(await page.content()).includes(process.env.MARKER ?? ""), `${name} shows a secret`);
    for (const width of [390, 1280]) {
        await page.setViewportSize({ width, height: 800 });
        await page.screenshot({ path: join(process.env.PICTURES ?? ".", `${name}.${width}.png`), fullPage });
        await checkAccessibility();
        if (await page.evaluate(() => document.documentElement.scrollWidth > innerWidth)) problems.push(`${name} is wider than ${width}`);
    }
}

/**
 * @param {string} name
 * @param {number} secrets
 */
async function previewApp(name, secrets) {
    await follow(link("Apps"), link("Create app"));
    await field("Name").fill(name);
    await field("Project").fill("shop");
    await field("Environment").fill(name.split("-")[1]);
    const lines = Array.from({ length: secrets }, (_, number) => `TOKEN_${number}=${process.env.MARKER}`);
    await field("Lines to import").fill(["PORT=8080", `NAME=${name}`, ...lines].join("\n"));
    await button("Preview").click();
    for (const plain of ["PORT", "NAME"]) await field(`${plain} is plain`).check();
}

async function environments() {
    let submissions = 0;
    page.on("request", (request) => (submissions += Number(request.method() === "POST")));
    await signIn(page, signInLink);
    await follow(accounts, link("shop"));
    for (const [name, secrets] of Object.entries({ "shop-dev": 33, "shop-staging": 33, "shop-prod": 2 })) {
        await previewApp(name, secrets);
        if (secrets === 2) await inspect("app");
        await follow(button("Create app"));
    }
    await inspect("variables");
    await follow(link("Apps"));
    await inspect("projects");
    await follow(link("Secrets"), link("Compare stores"));
    await field("default").uncheck();
    await field("shop-staging").check();
    await follow(button("Compare"));
    await field("Select all").check();
    await inspect("compare");
    await follow(button("Copy selected"));
    assert.equal(await link("Missing").count(), 0);
    // "Compare" is a tenth submission at most, but no POST.
    assert(submissions < 10, `${submissions} submissions`);
}

async function dailyWork() {
    await previewApp("shop-test", 6);
    await see("adds 8 secrets, and the account already has 105");
    await radio("File").check();
    await field("File to import").setInputFiles({ name: "huge", mimeType: "text/plain", buffer: Buffer.alloc(5 << 20, "#") });
    await button("Preview").click();
    await see("client_max_body_size");
    problems.push(...problems.splice(0).filter((problem) => !problem.includes("status of 413")));

    await follow(link("Apps"), page.getByTitle("shop-staging"));
    await field("New value of TOKEN_0").fill(`${process.env.MARKER}-edited`);
    await field("New value of PORT").fill("9090");
    await button("Review 2 changes").click();
    await follow(button("Save 2 changes"));
    await see("Changes saved.");
    assert.equal(await field("New value of PORT").inputValue(), "9090");

    await follow(link("Secrets"), link("shop-dev"));
    for (const name of ["PORT", "TOKEN_1"]) await field(`Select ${name}`).check();
    await inspect("store");
    await follow(button("Copy selected"));
    await inspect("copy");
    await follow(button("Copy"), link("Scopes"));
    await field("Containers").check();
    await inspect("scopes");
    await follow(button("Save"), link("Services"), link("web"), link("Add"));
    await radio("Whole store").check();
    await inspect("bind");
    await follow(button("Add binding"), link("Secrets"));
    await field("Search all stores").fill("port");
    await leave(() => page.keyboard.press("Enter"));
    await inspect("search");
    await follow(link("PORT"), link("New value"));
    await field("Value as text").fill("9090");
    await radio("In stages").check();
    await field("Stages").fill("100%");
    await inspect("value");
    await follow(button("Save as plain"));
    await see("with a rollout in stages");
    await inspect("variable");
    await follow(link("default"));
    await field("Select all").check();
    await follow(button("Delete selected"));
    await field("Type default to confirm").fill("default");
    await inspect("delete");
    await see("this ends the rollout of PORT");
    await see("web will no longer get PORT, TOKEN_1");
    await follow(button("Delete"));
    await see("No secrets yet");
}

/** @param {string} name */
async function inspectBothThemes(name) {
    for (const colorScheme of /** @type {const} */ (["dark", "light"])) {
        await page.emulateMedia({ colorScheme });
        await inspect(`${name}.${colorScheme}`, false);
    }
}

async function draft() {
    await signIn(page, signInLink);
    await follow(accounts, link("shop"));
    await inspectBothThemes("home");
    await follow(page.getByTitle("shop-dev"));
    await inspectBothThemes("three");

    await field("New value of DB").fill("from-browser");
    await button("Delete OLD").click();
    await button("Add variable").click();
    await page.keyboard.type("FLAG\non");
    await page.getByRole("checkbox", { name: "Plain" }).check();
    await field("New value of HOST").fill("db2");
    await inspectBothThemes("draft");

    // Leaving asks first, and the draft is nowhere but in the page.
    const prompted = page.waitForEvent("dialog").then((dialog) => dialog.dismiss());
    await Promise.all([prompted, link("History").click({ noWaitAfter: true })]);
    assert.equal(await page.evaluate(() => localStorage.length + sessionStorage.length), 0);

    // Enter opens the review, and adds no line break. The review includes what is typed while it loads.
    await page.route("**/values", async (route) => {
        await field("New value of HOST").fill("db2.internal");
        await route.continue();
    }, { times: 1 });
    await field("New value of HOST").press("Enter");
    await see('"db2.internal"');
    await inspectBothThemes("review");
}

async function twoEditors() {
    runAsColleague("secret import shop-dev - --update", "DB=from-cli\nOTHER=from-cli\n");
    await button("Save 4 changes").click();
    await see(/DB has changed since you opened this page.* by ben/);
    await inspectBothThemes("conflict");

    await button("Back").click();
    assert.equal(await field("New value of DB").inputValue(), "from-browser");
    await button("Undo the change to DB").click();
    await button("Review 3 changes").click();
    await follow(button("Save 3 changes"));

    // The colleague's export is older than the change in the browser, and no edge tells them which lines they have edited.
    const importExport = () => runAsColleague("secret import shop-dev export.env --update --plain HOST");
    assert.throws(importExport, /older value of HOST/);

    await field("New value of DB").fill("mistake");
    await button("Review 1 change").click();
    await follow(button("Save 1 change"), link("History"));
    await inspectBothThemes("history");
    await page.getByRole("button", { name: /^Roll back / }).first().click();
    await follow(button("Revert 1 change"));
    await see("Rolled back.");
}

async function manyVariables() {
    await follow(link("prod"), link("Variables"));
    await inspectBothThemes("many");
    await field("Filter by name").fill("token_29");
    await page.keyboard.press("Enter");
    await field("New value of Token_299").fill("edited");

    // A filter does not hide a row of the draft.
    await field("Filter by name").fill("token_291");
    assert.equal(await page.locator("[data-variable]:visible").count(), 2);
    await button("Review 1 change").click();
    await follow(button("Save 1 change"));
}

await run({
    guide: [keyboard, mouse],
    values: [values, clipboard, marker],
    provider: [provider],
    environments: [environments, dailyWork],
    editor: [draft, twoEditors, manyVariables],
});
