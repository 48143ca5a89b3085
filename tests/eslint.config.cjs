// The rules for all JavaScript in the repository. `scripts/check` runs ESLint with this file, and sets NODE_PATH for the two libraries.
const js = require("@eslint/js");
const globals = require("globals");

module.exports = [
    js.configs.recommended,
    { rules: { eqeqeq: "error", "no-var": "error", "prefer-const": "error", "no-eval": "error" } },
    { files: ["crates/control_plane/dashboard/**"], languageOptions: { globals: globals.browser } },
    { files: ["crates/edge/workers/**"], languageOptions: { globals: globals.serviceworker } },
    { files: ["clients/**", "tests/**", "docs/examples/**"], languageOptions: { globals: globals.node } },
    // These programs hand functions to the page, which run there.
    { files: ["tests/browser/**"], languageOptions: { globals: globals.browser } },
];
