//! Finds import cycles between the files of a crate.
//!
//! An import goes from the file that names an item to the file that defines it. These do not count as imports:
//!
//! - A `pub use` only re-exports an item.
//! - A `mod` only declares a child.
//! - A method call names no item.

#![allow(clippy::expect_used, reason = "a test fails by panicking")]

use std::{
    collections::{BTreeMap, BTreeSet},
    fs, mem,
    path::Path,
};

use proc_macro2::{TokenStream, TokenTree};
use syn::{
    ItemMod, ItemUse, Macro, Meta, UseTree, Visibility,
    visit::{self, Visit},
};

/// The path of a module from the root of its crate. The root itself has an empty path.
type ModulePath = Vec<String>;

pub struct Sources {
    modules: BTreeMap<ModulePath, Module>,
}

#[derive(Default)]
struct Module {
    /// Maps each imported name to its full path.
    uses: BTreeMap<String, ModulePath>,
    /// The names in `uses` that come from a `pub use`.
    reexports: BTreeSet<String>,
    /// The paths in the code itself, such as `crate::One`.
    paths: Vec<ModulePath>,
    /// Submodules that live in separate files.
    children: Vec<String>,
}

impl Sources {
    /// Reads the crate whose `lib.rs` or `main.rs` is in `dir`. Test modules are left out.
    pub fn read(dir: &Path) -> Self {
        let root = ["lib.rs", "main.rs"].map(|name| dir.join(name)).into_iter().find(|path| path.exists());
        let mut sources = Self { modules: BTreeMap::new() };
        if let Some(root) = root {
            sources.add(Vec::new(), &root, dir);
        } else {
            assert!(dir.join("bin").is_dir(), "{} has no crate root", dir.display());
        }
        sources
    }

    fn add(&mut self, name: ModulePath, file: &Path, children: &Path) {
        let text = fs::read_to_string(file).expect("a source can be read");
        let mut module = Module::parse(&text);
        let declared = mem::take(&mut module.children);
        self.modules.insert(name.clone(), module);

        for child in declared {
            let file = children.join(format!("{child}.rs"));
            if file.exists() {
                self.add(child_path(&name, &child), &file, &children.join(&child));
            }
        }
    }

    /// Returns the modules of each cycle.
    pub fn cycles(&self) -> Vec<Vec<String>> {
        let imports: BTreeMap<&ModulePath, BTreeSet<&ModulePath>> =
            self.modules.keys().map(|name| (name, self.imports(name))).collect();
        let reached: BTreeMap<&ModulePath, BTreeSet<&ModulePath>> =
            imports.keys().map(|name| (*name, reachable_from(&imports, name))).collect();

        let mut cycles = BTreeSet::new();
        for (name, others) in &reached {
            let cycle: BTreeSet<String> =
                others.iter().filter(|other| reached[**other].contains(name)).map(|one| one.join("::")).collect();
            if cycle.len() > 1 {
                cycles.insert(cycle);
            }
        }
        cycles.into_iter().map(|cycle| cycle.into_iter().collect()).collect()
    }

    fn imports(&self, name: &ModulePath) -> BTreeSet<&ModulePath> {
        let module = &self.modules[name];
        let imported = module
            .uses
            .iter()
            .filter(|(as_name, _)| !module.reexports.contains(*as_name))
            .map(|(_, path)| path.clone());
        let inline = module.paths.iter().map(|path| match module.uses.get(&path[0]) {
            Some(start) => start.iter().chain(&path[1..]).cloned().collect(),
            None => path.clone(),
        });

        imported.chain(inline).filter_map(|path| self.resolve(name, &path, 0)).filter(|found| *found != name).collect()
    }

    /// Resolves `path` from the module `from` to the module that defines the item. Returns `None` for external items.
    fn resolve(&self, from: &ModulePath, path: &[String], depth: usize) -> Option<&ModulePath> {
        let above = path.iter().take_while(|segment| *segment == "super").count();
        let (mut at, mut rest) = match path.first()?.as_str() {
            "crate" => (Vec::new(), &path[1..]),
            "self" => (from.clone(), &path[1..]),
            "super" => (from[..from.len().saturating_sub(above)].to_vec(), &path[above..]),
            child if self.modules.contains_key(&child_path(from, child)) => (from.clone(), path),
            _ => return None,
        };

        while let Some((next, after)) = rest.split_first()
            && self.modules.contains_key(&child_path(&at, next))
        {
            at.push(next.clone());
            rest = after;
        }

        // Follow re-exports. A re-export of an external item resolves to `None`.
        let (name, module) = self.modules.get_key_value(&at)?;
        if let Some((item, after)) = rest.split_first()
            && let Some(target) = module.uses.get(item)
            && depth < 8
        {
            let path: ModulePath = target.iter().chain(after).cloned().collect();
            return self.resolve(&at, &path, depth + 1);
        }
        Some(name)
    }
}

fn child_path(name: &ModulePath, child: &str) -> ModulePath {
    name.iter().cloned().chain([child.to_owned()]).collect()
}

fn reachable_from<'a>(
    imports: &BTreeMap<&'a ModulePath, BTreeSet<&'a ModulePath>>,
    from: &'a ModulePath,
) -> BTreeSet<&'a ModulePath> {
    let mut reached = BTreeSet::new();
    let mut pending = vec![from];
    while let Some(name) = pending.pop() {
        pending.extend(imports[name].iter().filter(|next| reached.insert(**next)));
    }
    reached
}

impl Module {
    fn parse(text: &str) -> Self {
        let mut module = Self::default();
        module.visit_file(&syn::parse_file(text).expect("a source is valid Rust"));
        module
    }

    /// Records the names that a `use` imports under `path`.
    fn add_uses(&mut self, path: &ModulePath, tree: &UseTree, is_reexport: bool) {
        let (item, alias) = match tree {
            UseTree::Path(step) => {
                return self.add_uses(&child_path(path, &step.ident.to_string()), &step.tree, is_reexport);
            }
            UseTree::Group(group) => {
                for tree in &group.items {
                    self.add_uses(path, tree, is_reexport);
                }
                return;
            }
            UseTree::Name(leaf) => (leaf.ident.to_string(), None),
            UseTree::Rename(leaf) => (leaf.ident.to_string(), Some(leaf.rename.to_string())),
            UseTree::Glob(_) => ("*".to_owned(), None),
        };

        let path = if item == "self" { path.clone() } else { child_path(path, &item) };
        let name = alias.or_else(|| path.last().cloned()).expect("a `use` names something");
        if is_reexport {
            self.reexports.insert(name.clone());
        }
        self.uses.insert(name, path);
    }

    fn add_path(&mut self, path: ModulePath) {
        // Skip one-segment paths. They name a local item, or an import that is already in `uses`.
        if path.len() > 1 {
            self.paths.push(path);
        }
    }

    /// Records the paths in a macro's input, which `syn` does not parse.
    fn add_paths_in(&mut self, tokens: TokenStream) {
        let mut path = ModulePath::new();
        let mut colons = 0;
        for token in tokens {
            if matches!(&token, TokenTree::Punct(punct) if punct.as_char() == ':') {
                colons += 1;
                continue;
            }
            if mem::take(&mut colons) != 2 {
                self.add_path(mem::take(&mut path));
            }

            match token {
                TokenTree::Ident(name) => path.push(name.to_string()),
                TokenTree::Group(group) => self.add_paths_in(group.stream()),
                TokenTree::Punct(_) | TokenTree::Literal(_) => {}
            }
        }
        self.add_path(path);
    }
}

impl Visit<'_> for Module {
    fn visit_item_mod(&mut self, item: &ItemMod) {
        let is_cfg_test = |meta: &Meta| {
            matches!(
                meta,
                Meta::List(list) if list.path.is_ident("cfg") && list.tokens.to_string() == "test"
            )
        };
        if item.attrs.iter().any(|attribute| is_cfg_test(&attribute.meta)) {
            return;
        }

        match item.content {
            Some(_) => visit::visit_item_mod(self, item),
            None => self.children.push(item.ident.to_string()),
        }
    }

    fn visit_item_use(&mut self, item: &ItemUse) {
        self.add_uses(&ModulePath::new(), &item.tree, !matches!(item.vis, Visibility::Inherited));
    }

    fn visit_path(&mut self, path: &syn::Path) {
        self.add_path(path.segments.iter().map(|segment| segment.ident.to_string()).collect());
        visit::visit_path(self, path);
    }

    fn visit_macro(&mut self, call: &Macro) {
        self.visit_path(&call.path);
        self.add_paths_in(call.tokens.clone());
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn cycles(files: &[(&str, &str)]) -> Vec<Vec<String>> {
        let dir = tempfile::tempdir().unwrap();
        for (name, text) in files {
            let path = dir.path().join(name);
            fs::create_dir_all(path.parent().unwrap()).unwrap();
            fs::write(path, text).unwrap();
        }

        Sources::read(dir.path()).cycles()
    }

    #[test]
    fn cycle_is_detected_through_reexports() {
        let root = ("lib.rs", "mod a;\nmod b;\npub use a::One;\n");

        assert_eq!(
            cycles(&[root, ("a.rs", "use crate::b::Two;"), ("b.rs", "use crate::{\n    One, a,\n};")]),
            [["a", "b"]]
        );
        assert_eq!(cycles(&[root, ("a.rs", "use crate::b::Two;"), ("b.rs", "struct Two(crate::One);")]), [["a", "b"]]);
        assert_eq!(
            cycles(&[root, ("a.rs", "use crate::b::Two;"), ("b.rs", "make!({ x: crate::One });")]),
            [["a", "b"]]
        );
        assert_eq!(
            cycles(&[root, ("a.rs", "use crate::b::Two;"), ("b.rs", "use std::{\n    a::One,\n}; // crate::One\n")]),
            [[""; 0]; 0]
        );
    }

    #[test]
    fn mod_declarations_and_reexports_are_not_imports() {
        let root = ("lib.rs", "mod a;\n");
        let child = ("a/b.rs", "use super::Shared;\npub struct Two(Shared);\n");

        assert_eq!(cycles(&[root, ("a.rs", "mod b;\npub use b::Two;\npub struct Shared;\n"), child]), [[""; 0]; 0]);
        assert_eq!(cycles(&[root, ("a.rs", "mod b;\nuse b::Two;\npub struct Shared;\n"), child]), [["a", "a::b"]]);
    }
}
