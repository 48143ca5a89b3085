//! Reads an access file. This checks all that needs no cluster, and reports the first problem of every object.

mod node;
mod objects;

use std::collections::BTreeSet;

use toml::de::{DeTable, DeValue};
use types::{CURLY_QUOTES, StoreName, decode_text, escape_invisible, prefixes::contains_token};

use self::node::{Fields, LineStarts, Node};
use crate::{
    model::{Access, AccessFile, App, Consumer, Gives, Placed, Store},
    names::{ConsumerId, MemberId, Patterns, RuleId},
    ownership::{self, NAME_BYTES_MAX},
    problem::Problem,
};

const FILE_KEYS: [&str; 9] = ["name", "account", "owns", "stores", "apps", "consumers", "members", "rules", "end"];

impl AccessFile {
    /// Parses a file's content. `name` is used in later messages.
    pub fn parse(name: &str, bytes: &[u8]) -> Result<Self, Vec<Problem>> {
        let text = decode_text(bytes).map_err(|error| vec![Problem::new(error.line, error.to_string())])?;
        check_has_no_token(&text).map_err(|problem| vec![problem])?;

        let starts = LineStarts::new(&text);
        let table = DeTable::parse(&text).map_err(|error| vec![explain_syntax(&text, &starts, &error)])?;
        let root = DeValue::Table(table.into_inner());
        let root = Node::root(&root, &starts);
        let (fields, file) = read_header(name, &text, root).map_err(|problem| vec![problem])?;

        let mut parser = Parser { file, described_stores: BTreeSet::new(), scoped_stores: BTreeSet::new() };
        let mut problems = parser.read_objects(&fields);
        // A rule may seem to lack its target only because that had a problem.
        if problems.is_empty() {
            problems = parser.read_section(&fields, "rules", Parser::add_rule);
        }
        if problems.is_empty() { Ok(parser.finish()) } else { Err(problems) }
    }
}

fn check_has_no_token(text: &str) -> Result<(), Problem> {
    match text.lines().position(contains_token) {
        Some(index) => Err(Problem::new(
            index + 1,
            "this line contains a token. Remove it, and revoke it if the file was ever shared",
        )),
        None => Ok(()),
    }
}

fn explain_syntax(text: &str, starts: &LineStarts, error: &toml::de::Error) -> Problem {
    let line = starts.find_line(error.span().map_or(0, |span| span.start));
    let source = text.lines().nth(line - 1).unwrap_or_default();
    let key = source.split('=').next().unwrap_or_default();

    let fix = if ["<<<<<<<", "=======", ">>>>>>>"].iter().any(|marker| source.starts_with(marker)) {
        ". Resolve the merge conflict"
    } else if source.contains(CURLY_QUOTES) {
        ". Use straight quotes"
    } else if !text.contains("[end]") {
        ". The last line is not [end] either, so the file may be truncated"
    } else if !key.contains('"') && key.contains(['/', '@', ':']) {
        ". A name with `/`, `@` or `:` needs double quotes"
    } else {
        ""
    };
    Problem::new(line, format!("invalid TOML: {}{fix}", escape_invisible(error.message().trim())))
}

/// Checks that the file is complete, and reads what precedes its objects.
fn read_header<'a>(name: &str, text: &str, root: Node<'a>) -> Result<(Fields<'a>, AccessFile), Problem> {
    if root.entries()?.is_empty() {
        return Err(Problem::new(0, "the file is empty: start one with `cinnabar apply --export`"));
    }
    let fields = root.fields(&FILE_KEYS)?;
    check_end(text, &fields)?;

    let account = fields.require("account", "\"acme\"")?;
    let account = Placed { line: account.line, value: account.name::<types::AccountName>()?.into() };

    let mut owns = Patterns::default();
    for pattern in fields.require("owns", "[\"shop-*\"]")?.items()? {
        Patterns::check(pattern.text()?).map_err(|error| pattern.problem(error))?;
        owns.0.push(pattern.text()?.to_owned());
    }

    let own_name = fields.get("name").map(read_own_name).transpose()?;
    let identity = ownership::identify_file(own_name, &owns);
    Ok((fields, AccessFile { name: name.to_owned(), account, owns, identity, access: Access::default() }))
}

fn read_own_name(node: Node<'_>) -> Result<&str, Problem> {
    let name = node.text()?;
    if name.trim().is_empty() || name.len() > NAME_BYTES_MAX || !name.chars().all(types::is_visible) {
        return Err(
            node.problem(format!("`name` must be one line of at most {NAME_BYTES_MAX} bytes, such as \"shop\""))
        );
    }
    Ok(name)
}

/// Most prefixes of a TOML file are valid TOML. Without an end marker, `--prune` would remove everything that is
/// missing from a truncated file.
fn check_end(text: &str, fields: &Fields<'_>) -> Result<(), Problem> {
    let is_header = |end: &Node<'_>| text.lines().nth(end.line - 1).is_some_and(|line| line.trim().starts_with('['));
    let Some(end) = fields.get("end").filter(is_header) else {
        let message = "the last line is not [end], so the file may be truncated. If it is complete, add that line";
        return Err(Problem::new(text.lines().count(), message));
    };
    end.fields(&[])?;

    let is_content = |line: &str| !line.trim().is_empty() && !line.trim().starts_with('#');
    match text.lines().skip(end.line).position(is_content) {
        Some(index) => Err(Problem::new(end.line + index + 1, "this comes after [end]: move [end] to the last line")),
        None => Ok(()),
    }
}

struct Parser {
    file: AccessFile,
    /// The stores that have a table of their own, or settings in an app's.
    described_stores: BTreeSet<StoreName>,
    /// The stores with explicit scopes.
    scoped_stores: BTreeSet<StoreName>,
}

impl Parser {
    fn read_objects(&mut self, fields: &Fields<'_>) -> Vec<Problem> {
        let mut problems = self.read_section(fields, "stores", Self::add_store);
        problems.extend(self.read_section(fields, "apps", Self::add_app));
        problems.extend(self.read_section(fields, "consumers", Self::add_consumer));
        problems.extend(self.read_section(fields, "members", Self::add_member));
        problems
    }

    fn read_section(
        &mut self,
        fields: &Fields<'_>,
        key: &str,
        add: fn(&mut Self, Node<'_>) -> Result<(), Problem>,
    ) -> Vec<Problem> {
        match fields.entries(key) {
            Ok(objects) => objects.into_iter().filter_map(|object| add(self, object).err()).collect(),
            Err(problem) => vec![problem],
        }
    }

    /// An object outside `owns` could never be pruned, once it has been removed from the file.
    fn check_owned(&self, node: Node<'_>, name: &str, is_owned: bool) -> Result<(), Problem> {
        if is_owned {
            Ok(())
        } else if self.file.owns.match_name(name) {
            Err(node.problem(format!("{name} belongs to deployed Workers, so a file cannot manage it: remove it")))
        } else {
            Err(node.problem(format!("`owns` does not match {name}: add a pattern there, or correct the name")))
        }
    }

    fn add_store(&mut self, node: Node<'_>) -> Result<(), Problem> {
        let name: StoreName = node.key_as_name()?;
        self.check_owned(node, name.as_str(), self.file.owns.own_store(&name))?;
        self.describe_store(name, node, &node.fields(&[&objects::PLACE_KEYS[..], &objects::STORE_KEYS].concat())?)
    }

    fn describe_store(&mut self, name: StoreName, node: Node<'_>, fields: &Fields<'_>) -> Result<(), Problem> {
        if !self.described_stores.insert(name.clone()) {
            return Err(
                node.problem(format!("the store {name} is described twice: move its settings to [stores.{name}]"))
            );
        }
        if fields.get("scopes").is_some() {
            self.scoped_stores.insert(name.clone());
        }
        self.file.access.stores.insert(name, objects::read_store(node.line, fields)?);
        Ok(())
    }

    fn add_app(&mut self, node: Node<'_>) -> Result<(), Problem> {
        let id: ConsumerId = node.key_as_name()?;
        let store = StoreName::new(id.name.as_str()).map_err(|error| node.problem(error))?;
        self.check_owned(node, store.as_str(), self.file.owns.own_store(&store))?;
        let fields = node.fields(
            &[&objects::PLACE_KEYS[..], &objects::APP_KEYS, &objects::CONSUMER_KEYS, &objects::STORE_KEYS].concat(),
        )?;

        if objects::STORE_KEYS.iter().any(|key| fields.get(key).is_some()) {
            self.describe_store(store.clone(), node, &fields)?;
        }

        let app = objects::read_app(store.clone(), &fields)?;
        self.insert_consumer(id, node, &fields, Some(app))?;
        self.share_place(node, store)
    }

    /// A store and its apps have one place. Each of them may name any part of it.
    fn share_place(&mut self, node: Node<'_>, store: StoreName) -> Result<(), Problem> {
        let access = &mut self.file.access;
        let owners = access.list_apps_of(&store);
        let own = access.stores.entry(store).or_insert(Store { line: node.line, ..Store::default() });

        for id in &owners {
            let Some(App { place, .. }) = access.consumers.get(id).and_then(|owner| owner.app.as_ref()) else {
                continue;
            };
            own.place
                .merge(place)
                .map_err(|part| node.problem(format!("its store has another {part} in line {}: use one", own.line)))?;
        }
        for id in &owners {
            if let Some(app) = access.consumers.get_mut(id).and_then(|owner| owner.app.as_mut()) {
                app.place.clone_from(&own.place);
            }
        }
        Ok(())
    }

    fn add_consumer(&mut self, node: Node<'_>) -> Result<(), Problem> {
        let id: ConsumerId = node.key_as_name()?;
        self.check_owned(node, id.name.as_str(), self.file.owns.own_consumer(&id))?;
        self.insert_consumer(id, node, &node.fields(&objects::CONSUMER_KEYS)?, None)
    }

    fn insert_consumer(
        &mut self,
        id: ConsumerId,
        node: Node<'_>,
        fields: &Fields<'_>,
        app: Option<App>,
    ) -> Result<(), Problem> {
        let consumer = objects::read_consumer(node.line, fields, app)?;
        match self.file.access.consumers.insert(id.clone(), consumer) {
            Some(Consumer { line, .. }) => Err(node.problem(format!("{id} is also in line {line}: remove one"))),
            None => Ok(()),
        }
    }

    fn add_member(&mut self, node: Node<'_>) -> Result<(), Problem> {
        let id: MemberId = node.key_as_name()?;
        self.check_owned(node, id.name.as_str(), self.file.owns.match_name(id.name.as_str()))?;

        match self.file.access.members.insert(id.clone(), objects::read_member(node)?) {
            Some(other) => Err(node.problem(format!("{id} is also in line {}: remove one", other.line))),
            None => Ok(()),
        }
    }

    fn add_rule(&mut self, node: Node<'_>) -> Result<(), Problem> {
        let id: RuleId = node.key_as_name()?;
        let rule = objects::read_rule(node)?;

        let access = &mut self.file.access;
        let unlisted = match &rule.gives {
            Gives::Consumer(consumer) if !access.consumers.contains_key(consumer) => consumer.to_string(),
            Gives::Login(login) if !access.members.contains_key(&login.member) => login.member.to_string(),
            _ => {
                access.rules.insert(id, Placed { line: node.line, value: rule });
                return Ok(());
            }
        };
        Err(node.problem(format!("this file does not list {unlisted}: put a rule in the file that does")))
    }

    fn finish(mut self) -> AccessFile {
        let access = &mut self.file.access;
        let unscoped = Vec::from_iter(access.stores.keys().filter(|name| !self.scoped_stores.contains(name)).cloned());
        for name in unscoped {
            let scopes = access.default_scopes(&name);
            access.stores.entry(name).and_modify(|store| store.scopes = Placed { line: store.line, value: scopes });
        }
        self.file
    }
}

#[cfg(test)]
mod tests;
