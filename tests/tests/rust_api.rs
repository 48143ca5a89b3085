//! Checks that the released Rust API of `client`, `types` and `wire` still exists.
//!
//! The API is read from the source as a set of lines, which must include those in `tests/released/*/rust_api.txt`:
//!
//! ```text
//! client: use client::Config
//! client: impl Clone for Config
//! client: impl Config: fn timeout(self, Duration) -> Self
//! ```
//!
//! Every `pub` item counts, because the `unreachable_pub` lint allows no other use of `pub`. Parameter names and
//! private module paths are ignored. Code generated from `proto` is left to `buf breaking`. The comparison is textual,
//! so it does not see auto traits such as `Send`.
#![allow(clippy::unwrap_used, reason = "a test fails by panicking")]

use std::{
    collections::{BTreeMap, BTreeSet},
    env, fs,
    path::Path,
    process::Command,
};

use proc_macro2::TokenStream;

const ROOT: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/..");

#[test]
fn released_rust_api_still_exists() {
    let releases = Path::new(ROOT).join("tests/released");
    if let Ok(commit) = env::var("RECORD_RELEASE") {
        let file = releases.join(&commit).join("rust_api.txt");
        let lines = Vec::from_iter(Api::read(Some(commit)).lines);
        fs::write(file, lines.join("\n") + "\n").unwrap();
    }

    // Releases before 0.2.0 have no record.
    let files = fs::read_dir(releases).unwrap().map(|entry| entry.unwrap().path().join("rust_api.txt"));
    let released: String = files.filter(|file| file.exists()).map(|file| fs::read_to_string(file).unwrap()).collect();
    assert!(!released.is_empty(), "no release has a rust_api.txt: see tests/released/README.md");

    let current = Api::read(None);
    let missing: BTreeSet<_> = released.lines().filter(|line| !current.contains(line)).collect();
    assert!(missing.is_empty(), "restore these released items, as deprecated aliases if renamed: {missing:#?}");
}

#[derive(Default)]
struct Api {
    /// The commit to read, or `None` for the working tree.
    commit: Option<String>,
    current_crate: &'static str,
    /// The matcher and template of each `macro_rules!` seen so far.
    macros: BTreeMap<Token, [Token; 2]>,
    private_types: Vec<Token>,
    /// Maps `Old` to `New` for each `pub type Old = New`.
    aliases: BTreeMap<Token, Token>,
    lines: BTreeSet<String>,
}

impl Api {
    fn read(commit: Option<String>) -> Self {
        let mut api = Self { commit, ..Self::default() };
        for (group, name) in [("clients", "client"), ("core", "types"), ("core", "wire")] {
            api.current_crate = name;
            api.private_types.clear();

            let dir = format!("crates/{group}/{name}/src");
            let tokens = api.read_file(&format!("{dir}/lib.rs"));
            api.add_module(&tokens, &dir, Some(name));
        }
        api
    }

    fn read_file(&self, path: &str) -> Vec<Token> {
        let Some(commit) = &self.commit else {
            return tokenize(&fs::read_to_string(Path::new(ROOT).join(path)).unwrap());
        };
        let output = Command::new("git").args(["-C", ROOT, "show"]).arg(format!("{commit}:{path}")).output().unwrap();
        assert!(output.status.success(), "{output:?}");
        tokenize(&String::from_utf8(output.stdout).unwrap())
    }

    /// Whether a released line is present, possibly with types that were renamed and left an alias.
    fn contains(&self, line: &str) -> bool {
        let mut renamed = String::new();
        for piece in line.split_inclusive(|c| !is_word_char(c)) {
            let word = piece.trim_end_matches(|c| !is_word_char(c));
            renamed.push_str(self.aliases.get(word).copied().unwrap_or(word));
            renamed.push_str(&piece[word.len()..]);
        }
        self.lines.contains(line) || self.lines.contains(&renamed)
    }

    fn add(&mut self, line: String) {
        self.lines.insert(format!("{}: {line}", self.current_crate));
    }

    fn add_export(&mut self, module: Option<&str>, name: &str) {
        if let Some(module) = module {
            self.add(format!("use {module}::{name}"));
        }
    }

    /// `dir` contains the module's children. `module` is its public path, or `None` if it is private.
    fn add_module(&mut self, tokens: &[Token], dir: &str, module: Option<&str>) {
        for item in split_items(tokens) {
            match *item.tokens {
                ["mod", name, body] => {
                    let dir = format!("{dir}/{name}");
                    let tokens = if body == ";" { self.read_file(&format!("{dir}.rs")) } else { contents(body) };
                    let path = if item.is_public { module.map(|parent| format!("{parent}::{name}")) } else { None };
                    self.add_module(&tokens, &dir, path.as_deref());
                }
                ["macro_rules", "!", name, rules] => {
                    if let [matcher, "=", ">", template, ..] = contents(rules)[..] {
                        self.macros.insert(name, [matcher, template]);
                    }
                }
                // Each row of this table defines a constant.
                ["reasons", "!", table] => {
                    for row in split_items(&contents(table)) {
                        self.add_export(module, row.tokens[0]);
                    }
                }
                [name, "!", arguments, ";"] => {
                    if let Some(&[matcher, template]) = self.macros.get(name) {
                        self.add_module(&expand(matcher, template, arguments), dir, module);
                    }
                }
                ["impl", ..] => self.add_impl(item.tokens),
                _ if item.is_public => self.add_public_item(&item, module),
                ["struct" | "enum", name, ..] => self.private_types.push(name),
                _ => {}
            }
        }
    }

    fn add_public_item(&mut self, item: &Item<'_>, module: Option<&str>) {
        let header = signature(item.tokens);
        match *item.tokens {
            ["use", .., name, ";"] => return self.add_export(module, name),
            ["use", .., names] => {
                for path in split_list(&contents(names)) {
                    self.add_export(module, path.tokens[path.tokens.len() - 1]);
                }
                return;
            }
            ["type", old, "=", new, ";"] => {
                self.aliases.insert(old, new);
            }
            [kind @ ("struct" | "enum"), .., body] if body != ";" => {
                for member in split_list(&contents(body)) {
                    if member.is_public || kind == "enum" {
                        self.add(format!("{header}: {}", render(member.tokens)));
                    }
                }
            }
            ["trait", .., body] => {
                for member in split_items(&contents(body)) {
                    self.add(format!("{header}: {}", signature(member.tokens)));
                }
            }
            _ => {}
        }

        // The name follows one keyword, or two as in `const fn`.
        let name = if item.tokens[1] == "fn" { item.tokens[2] } else { item.tokens[1] };
        self.add_export(module, name);
        self.add(header);

        for attribute in item.attributes {
            if let Some(traits) = attribute.strip_prefix("#[derive ") {
                for derived in split_list(&contents(traits.trim_end_matches(']'))) {
                    self.add(format!("impl {} for {name}", render(derived.tokens)));
                }
            }
        }
    }

    fn add_impl(&mut self, tokens: &[Token]) {
        let header = signature(tokens);
        let implementor = tokens.iter().position(|token| *token == "for").map(|index| tokens[index + 1]);
        if let Some(name) = implementor {
            if self.private_types.contains(&name) {
                return;
            }
            // Callers cannot tell this from a derived implementation.
            self.add(header.replace("impl<'de>Deserialize<'de>", "impl Deserialize"));
        }

        for member in split_items(&contents(tokens[tokens.len() - 1])) {
            if member.is_public || member.tokens.starts_with(&["type"]) {
                self.add(format!("{header}: {}", signature(member.tokens)));
            }
        }
    }
}

/// A word, a punctuation mark, an attribute, or a whole bracketed group. Leaked, so that slice patterns can match it.
type Token = &'static str;

fn tokenize(source: &str) -> Vec<Token> {
    let mut tokens: Vec<Token> = Vec::new();
    for tree in source.parse::<TokenStream>().unwrap() {
        let mut text = tree.to_string();
        let previous = tokens.last().copied().unwrap_or_default();
        if matches!((previous, text.as_str()), ("'" | "$" | "#" | "#!", _) | (":", ":") | ("-", ">")) {
            text.insert_str(0, previous);
            tokens.pop();
        }
        tokens.push(text.leak());
    }
    tokens
}

/// Returns the tokens between a group's brackets.
fn contents(group: &str) -> Vec<Token> {
    tokenize(&group[1..group.len() - 1])
}

/// Expands a macro that takes a doc comment and comma-separated arguments, like those that define the ids and names.
fn expand(matcher: Token, template: Token, arguments: Token) -> Vec<Token> {
    let parameters = contents(matcher).into_iter().filter(|token| token.starts_with('$') && !token.starts_with("$("));
    let mut code = template.replace("$ (# [$ doc]) *", "");
    for (parameter, argument) in parameters.zip(split_list(&contents(arguments))) {
        code = code.replace(&parameter.replace('$', "$ "), &argument.tokens.join(" "));
    }
    contents(&code)
}

/// An item, field, variant or parameter.
struct Item<'a> {
    attributes: &'a [Token],
    is_public: bool,
    /// Everything after the visibility.
    tokens: &'a [Token],
}

impl<'a> Item<'a> {
    fn new(tokens: &'a [Token]) -> Self {
        let (attributes, rest) = tokens.split_at(tokens.iter().take_while(|token| token.starts_with('#')).count());
        match rest {
            ["pub", "(crate)" | "(super)", tokens @ ..] => Self { attributes, is_public: false, tokens },
            ["pub", tokens @ ..] => Self { attributes, is_public: true, tokens },
            tokens => Self { attributes, is_public: false, tokens },
        }
    }

    fn is_test_only(&self) -> bool {
        self.attributes.iter().any(|attribute| attribute.starts_with("#[cfg ") && attribute.contains("(test"))
    }
}

/// Splits after each `;` or `{…}`, and omits test code.
fn split_items(tokens: &[Token]) -> Vec<Item<'_>> {
    let items = tokens.split_inclusive(|token| token.starts_with([';', '{'])).map(Item::new);
    items.filter(|item| !item.is_test_only()).collect()
}

/// Splits at each comma outside `<…>`.
fn split_list(tokens: &[Token]) -> Vec<Item<'_>> {
    let mut depth = 0;
    let parts = tokens.split(|token| {
        depth += i32::from(*token == "<") - i32::from(*token == ">");
        *token == "," && depth == 0
    });
    parts.filter(|part| !part.is_empty()).map(Item::new).collect()
}

/// Renders an item without its body, its value or its private tuple fields.
fn signature(tokens: &[Token]) -> String {
    let end = match *tokens {
        ["const" | "static", _, ":", ..] => tokens.iter().position(|token| ["=", ";"].contains(token)).unwrap(),
        ["struct", _, fields, ";"] if !fields.contains("pub ") => 2,
        _ => tokens.len() - 1,
    };
    render(&tokens[..end])
}

/// Renders tokens independently of the source's formatting and imports.
fn render(mut tokens: &[Token]) -> String {
    let mut text = String::new();
    while let [token, rest @ ..] = tokens {
        tokens = rest;
        let is_module = token.starts_with(char::is_lowercase) && rest.starts_with(&["::"]);
        match *token {
            // Generated messages keep their module, because many share a name with another type.
            _ if is_module && !["v1", "internal"].contains(token) => tokens = &rest[1..],
            "," | ":" | ";" => text.extend([*token, " "]),
            "->" | "=" | "+" | "for" => text.extend([" ", *token, " "]),
            _ if token.starts_with(['(', '[', '{']) => text.push_str(&render_group(token)),
            _ if token.starts_with(is_word_char) && text.ends_with(is_word_char) => text.extend([" ", *token]),
            _ => text.push_str(token),
        }
    }
    text
}

/// Renders a group without attributes, parameter names or a trailing comma.
fn render_group(group: &str) -> String {
    let mut parts = Vec::new();
    for part in split_list(&contents(group)) {
        parts.push(match part.tokens.strip_prefix(&["mut"]).unwrap_or(part.tokens) {
            [_, ":", parameter_type @ ..] if group.starts_with('(') => render(parameter_type),
            tokens => render(tokens),
        });
    }
    format!("{}{}{}", &group[..1], parts.join(", "), &group[group.len() - 1..])
}

fn is_word_char(c: char) -> bool {
    c.is_alphanumeric() || c == '_'
}
