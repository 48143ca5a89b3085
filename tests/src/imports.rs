//! Finds files of a crate that import each other in a circle.
//!
//! An import goes from the file that names an item to the file that defines it. These do not count as imports:
//!
//! - A `pub use` only passes an item on.
//! - A `mod` only declares a child.
//! - A method call names no item.

#![allow(clippy::expect_used, reason = "this is for tests: they fail where they stand, and say so")]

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
type Name = Vec<String>;

pub struct Sources {
    modules: BTreeMap<Name, Module>,
}

#[derive(Default)]
struct Module {
    /// The names that `use` brings in, each with the full path that it stands for.
    uses: BTreeMap<String, Name>,
    /// The names of `uses` that are only passed on by a `pub use`.
    passed_on: BTreeSet<String>,
    /// The paths in the code itself, such as `crate::One`.
    paths: Vec<Name>,
    /// The modules that it declares in files of their own.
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

    fn add(&mut self, name: Name, file: &Path, children: &Path) {
        let text = fs::read_to_string(file).expect("a source can be read");
        let mut module = Module::parse(&text);
        let declared = mem::take(&mut module.children);
        self.modules.insert(name.clone(), module);
        for child in declared {
            let file = children.join(format!("{child}.rs"));
            if file.exists() {
                self.add(joined(&name, &child), &file, &children.join(&child));
            }
        }
    }

    /// Returns the modules of each circle.
    pub fn circles(&self) -> Vec<Vec<String>> {
        let imports: BTreeMap<&Name, BTreeSet<&Name>> =
            self.modules.keys().map(|name| (name, self.imports(name))).collect();
        let reached: BTreeMap<&Name, BTreeSet<&Name>> =
            imports.keys().map(|name| (*name, reach(&imports, name))).collect();
        let mut circles = BTreeSet::new();
        for (name, others) in &reached {
            let circle: BTreeSet<String> =
                others.iter().filter(|other| reached[**other].contains(name)).map(|one| one.join("::")).collect();
            if circle.len() > 1 {
                circles.insert(circle);
            }
        }
        circles.into_iter().map(|circle| circle.into_iter().collect()).collect()
    }

    fn imports(&self, name: &Name) -> BTreeSet<&Name> {
        let module = &self.modules[name];
        let brought = module
            .uses
            .iter()
            .filter(|(as_name, _)| !module.passed_on.contains(*as_name))
            .map(|(_, path)| path.clone());
        let written = module.paths.iter().map(|path| match module.uses.get(&path[0]) {
            Some(start) => start.iter().chain(&path[1..]).cloned().collect(),
            None => path.clone(),
        });
        brought.chain(written).filter_map(|path| self.definer(name, &path, 0)).filter(|found| *found != name).collect()
    }

    /// Returns the module that defines the item behind a path in the module `from`. Items of other crates have none.
    fn definer(&self, from: &Name, path: &[String], depth: usize) -> Option<&Name> {
        let above = path.iter().take_while(|segment| *segment == "super").count();
        let (mut at, mut rest) = match path.first()?.as_str() {
            "crate" => (Vec::new(), &path[1..]),
            "self" => (from.clone(), &path[1..]),
            "super" => (from[..from.len().saturating_sub(above)].to_vec(), &path[above..]),
            child if self.modules.contains_key(&joined(from, child)) => (from.clone(), path),
            _ => return None,
        };
        while let Some((next, after)) = rest.split_first()
            && self.modules.contains_key(&joined(&at, next))
        {
            at.push(next.clone());
            rest = after;
        }
        let passed_on = rest.split_first().and_then(|(item, after)| {
            let path: Name = self.modules.get(&at)?.uses.get(item)?.iter().chain(after).cloned().collect();
            (depth < 8).then(|| self.definer(&at, &path, depth + 1))
        });
        // If a module passes on an item of another crate, that item has no definer here.
        passed_on.unwrap_or_else(|| self.modules.get_key_value(&at).map(|(name, _)| name))
    }
}

fn joined(name: &Name, child: &str) -> Name {
    name.iter().cloned().chain([child.to_owned()]).collect()
}

fn reach<'a>(imports: &BTreeMap<&'a Name, BTreeSet<&'a Name>>, from: &'a Name) -> BTreeSet<&'a Name> {
    let mut reached = BTreeSet::new();
    let mut open = vec![from];
    while let Some(name) = open.pop() {
        open.extend(imports[name].iter().filter(|next| reached.insert(**next)));
    }
    reached
}

impl Module {
    fn parse(text: &str) -> Self {
        let mut module = Self::default();
        module.visit_file(&syn::parse_file(text).expect("a source is valid Rust"));
        module
    }

    /// Notes the names that a `use` brings in below `path`.
    fn add_uses(&mut self, path: &Name, tree: &UseTree, passes_on: bool) {
        let (item, alias) = match tree {
            UseTree::Path(step) => return self.add_uses(&joined(path, &step.ident.to_string()), &step.tree, passes_on),
            UseTree::Group(group) => return group.items.iter().for_each(|tree| self.add_uses(path, tree, passes_on)),
            UseTree::Name(leaf) => (leaf.ident.to_string(), None),
            UseTree::Rename(leaf) => (leaf.ident.to_string(), Some(leaf.rename.to_string())),
            UseTree::Glob(_) => ("*".to_owned(), None),
        };
        let path = if item == "self" { path.clone() } else { joined(path, &item) };
        let name = alias.or_else(|| path.last().cloned()).expect("a `use` names something");
        if passes_on {
            self.passed_on.insert(name.clone());
        }
        self.uses.insert(name, path);
    }

    fn add_path(&mut self, path: Name) {
        // A single name is a local one, or is in `uses` already.
        if path.len() > 1 {
            self.paths.push(path);
        }
    }

    /// Notes the paths in the input of a macro, which `syn` does not parse.
    fn add_paths_in(&mut self, tokens: TokenStream) {
        let mut path = Name::new();
        let mut colons = 0;
        for token in tokens {
            if matches!(&token, TokenTree::Punct(sign) if sign.as_char() == ':') {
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
        self.add_uses(&Name::new(), &item.tree, !matches!(item.vis, Visibility::Inherited));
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

    fn circles(files: &[(&str, &str)]) -> Vec<Vec<String>> {
        let dir = tempfile::tempdir().unwrap();
        for (name, text) in files {
            let path = dir.path().join(name);
            fs::create_dir_all(path.parent().unwrap()).unwrap();
            fs::write(path, text).unwrap();
        }
        Sources::read(dir.path()).circles()
    }

    #[test]
    fn files_that_import_each_other_are_a_circle_also_through_what_a_parent_passes_on() {
        let root = ("lib.rs", "mod a;\nmod b;\npub use a::One;\n");
        assert_eq!(
            circles(&[root, ("a.rs", "use crate::b::Two;"), ("b.rs", "use crate::{\n    One, a,\n};")]),
            [["a", "b"]]
        );
        assert_eq!(circles(&[root, ("a.rs", "use crate::b::Two;"), ("b.rs", "struct Two(crate::One);")]), [["a", "b"]]);
        assert_eq!(
            circles(&[root, ("a.rs", "use crate::b::Two;"), ("b.rs", "make!({ x: crate::One });")]),
            [["a", "b"]]
        );
        assert_eq!(
            circles(&[root, ("a.rs", "use crate::b::Two;"), ("b.rs", "use std::{\n    a::One,\n}; // crate::One\n")]),
            [[""; 0]; 0]
        );
    }

    #[test]
    fn parent_that_declares_children_and_passes_them_on_imports_nothing() {
        let root = ("lib.rs", "mod a;\n");
        let child = ("a/b.rs", "use super::Shared;\npub struct Two(Shared);\n");
        assert_eq!(circles(&[root, ("a.rs", "mod b;\npub use b::Two;\npub struct Shared;\n"), child]), [[""; 0]; 0]);
        assert_eq!(circles(&[root, ("a.rs", "mod b;\nuse b::Two;\npub struct Shared;\n"), child]), [["a", "a::b"]]);
    }
}
