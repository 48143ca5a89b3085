//! Reads the sections and keys of every configuration file from the code.
//!
//! The source of the structs gives names, types and meanings, because doc comments do not exist at run time. The
//! compiled structs give the defaults. A key without a doc comment, or with a type that this file cannot name, fails
//! the tests.

use std::collections::BTreeMap;

use gateway::GatewayConfig;
use runtime::config::{self, Checks, ControlConfig, EdgeConfig, WorkersConfig};
use syn::{Attribute, Expr, GenericArgument, Item, Lit, Meta, PathArguments, Type};
use toml::Value;

/// A configuration file.
pub(crate) struct File {
    /// The name without `.toml`.
    pub(crate) name: &'static str,
    /// The top level comes first, and has an empty path.
    pub(crate) sections: Vec<Section>,
    /// Loads the generated sample. Only set for server configurations, since no others have compiled defaults and a
    /// sample.
    pub(crate) load_sample: Option<LoadSample>,
}

type LoadSample = fn(&str) -> Result<(), String>;

pub(crate) struct Section {
    /// The name with those of its parents, such as `listen.unix`.
    pub(crate) path: String,
    pub(crate) presence: Presence,
    is_repeated: bool,
    pub(crate) meaning: String,
    pub(crate) keys: Vec<Key>,
}

#[derive(Clone, Copy, PartialEq)]
pub(crate) enum Presence {
    /// The file must have the section.
    Required,
    /// If the file leaves the section out, its defaults apply.
    Defaulted,
    Optional,
}

#[derive(PartialEq)]
pub(crate) struct Key {
    pub(crate) name: String,
    pub(crate) kind: String,
    pub(crate) meaning: String,
    /// Whether the key is mandatory whenever its section is present.
    pub(crate) required: bool,
    /// The default as TOML.
    pub(crate) default: Option<String>,
    /// A possible value as TOML.
    pub(crate) example: Option<String>,
}

impl Section {
    /// Whether every configuration has this section, explicitly or through its defaults.
    pub(crate) fn is_always_present(&self) -> bool {
        matches!(self.presence, Presence::Required | Presence::Defaulted)
    }

    /// Returns the line that begins this section in a file.
    pub(crate) fn header(&self) -> String {
        if self.is_repeated { format!("[[{}]]", self.path) } else { format!("[{}]", self.path) }
    }

    /// Returns the full name of a key, or of a section below this one.
    pub(crate) fn qualify(&self, name: &str) -> String {
        if self.path.is_empty() { name.to_owned() } else { format!("{}.{name}", self.path) }
    }
}

impl Key {
    pub(crate) fn example(&self) -> &str {
        self.example
            .as_deref()
            .unwrap_or_else(|| panic!("the key {} has no default: end its doc comment with Example: `…`", self.name))
    }
}

pub(crate) fn read_files() -> Vec<File> {
    let types = Types::parse();
    vec![
        types.read_server_file::<ControlConfig>("control", "ControlConfig"),
        types.read_server_file::<EdgeConfig>("edge", "EdgeConfig"),
        types.read_server_file::<WorkersConfig>("workers", "WorkersConfig"),
        types.read_server_file::<GatewayConfig>("gateway", "GatewayConfig"),
        types.read_server_file::<rotator::RotatorConfig>("rotator", "RotatorConfig"),
        types.read_file("render", "Plan"),
        types.read_file("contexts", "Contexts"),
    ]
}

/// The configuration types, recognised in the sources by `deny_unknown_fields`.
#[derive(Default)]
struct Types {
    structs: BTreeMap<String, syn::ItemStruct>,
    /// The values of each enum that is written as one word in lower case.
    enums: BTreeMap<String, Vec<String>>,
}

impl Types {
    fn parse() -> Self {
        let mut types = Self::default();
        let has_types =
            |text: &str| text.contains("deny_unknown_fields") || text.contains("rename_all = \"lowercase\"");
        let sources = crate::sources().into_iter().filter(|(_, text)| has_types(text));
        for item in sources.flat_map(|(_, text)| syn::parse_file(&text).unwrap().items) {
            match item {
                Item::Struct(item) if has_serde_option(&item.attrs, "deny_unknown_fields") => {
                    let name = item.ident.to_string();
                    assert!(types.structs.insert(name.clone(), item).is_none(), "two structs are called {name}");
                }
                Item::Enum(item) if has_serde_option(&item.attrs, "rename_all = \"lowercase\"") => {
                    let values = item.variants.iter().map(|variant| format!("`\"{}\"`", variant.ident).to_lowercase());
                    types.enums.insert(item.ident.to_string(), values.collect());
                }
                _ => {}
            }
        }
        types
    }

    fn read_file(&self, name: &'static str, root: &str) -> File {
        File { name, sections: self.read_sections(root, String::new(), Presence::Defaulted, ""), load_sample: None }
    }

    fn read_server_file<C: Checks>(&self, name: &'static str, root: &str) -> File {
        let mut sections = self.read_file(name, root).sections;

        // An optional section has defaults only if it is present, so parse a file that contains all of them.
        let mut text = String::new();
        for section in sections.iter().filter(|section| !section.is_always_present()) {
            text += &(section.header() + "\n");
            text.extend(
                section.keys.iter().filter(|key| key.required).map(|key| format!("{} = {}\n", key.name, key.example())),
            );
        }

        let defaults = Value::Table(C::from_toml(&text).unwrap().to_toml().unwrap().parse().unwrap());
        for section in &mut sections {
            let table = section
                .path
                .split_terminator('.')
                .fold(&defaults, |table, name| table[name].get(0).unwrap_or(&table[name]));

            if C::REQUIRED_KEY.is_some_and(|(needed, _)| needed == section.path) {
                section.presence = Presence::Required;
            }

            // The file may need a key at its top level instead of a section.
            if let Some(key) = section
                .keys
                .iter_mut()
                .find(|key| section.path.is_empty() && C::REQUIRED_KEY.is_some_and(|(name, _)| name == key.name))
            {
                key.required = true;
                section.presence = Presence::Required;
            }

            // In optional sections, required keys hold the example values from above, which are not defaults.
            let is_always_present = section.is_always_present();
            for key in section.keys.iter_mut().filter(|key| !key.required || is_always_present) {
                key.default = table.get(&key.name).map(Value::to_string);
            }
        }

        let load: LoadSample =
            |text| config::parse::<C>("sample".as_ref(), text).map(drop).map_err(|error| error.to_string());
        File { name, sections, load_sample: Some(load) }
    }

    /// Reads a struct as a section, followed by its subsections. `field_doc` is the doc comment of the field that holds
    /// the struct.
    fn read_sections(&self, name: &str, path: String, presence: Presence, field_doc: &str) -> Vec<Section> {
        let item = &self.structs[name];
        let meaning = format!("{} {field_doc}", read_doc(&item.attrs)).trim().to_owned();
        let mut section = Section { path, presence, is_repeated: false, meaning, keys: Vec::new() };
        let mut subsections = Vec::new();

        let is_key = |field: &&syn::Field| {
            !has_serde_option(&field.attrs, "skip") && !has_serde_option(&field.attrs, "skip_serializing")
        };
        for field in item.fields.iter().filter(is_key) {
            let name = syn::ext::IdentExt::unraw(field.ident.as_ref().unwrap()).to_string();
            let doc = read_doc(&field.attrs);
            let path = section.qualify(&name);

            // A field that holds another configuration struct is a subsection. Any other field is a key.
            let (outer, inner) = split_type(&field.ty);
            let element_type = inner.map_or(outer.clone(), |inner| split_type(inner).0);
            if self.structs.contains_key(&element_type) {
                let (path, presence) = match outer.as_str() {
                    "Option" | "Vec" => (path, Presence::Optional),
                    "BTreeMap" => (path + ".NAME", Presence::Optional),
                    _ => (path, Presence::Defaulted),
                };
                let mut sections = self.read_sections(&element_type, path, presence, &doc);
                sections[0].is_repeated = outer == "Vec";
                subsections.extend(sections);
                continue;
            }

            let (meaning, example) =
                doc.split_once(" Example: ").map_or((doc.as_str(), None), |(before, rest)| (before, Some(rest)));
            assert!(!meaning.is_empty(), "the key {path} of {} has no doc comment", item.ident);
            let has_default = has_serde_option(&item.attrs, "default") || has_serde_option(&field.attrs, "default");
            section.keys.push(Key {
                name,
                kind: self.name_type(&field.ty),
                meaning: meaning.to_owned(),
                required: !has_default && outer != "Option",
                default: None,
                example: example.map(|example| example.trim_matches('`').to_owned()),
            });
        }

        subsections.insert(0, section);
        subsections
    }

    /// Names a type in the words of the manual.
    fn name_type(&self, ty: &Type) -> String {
        let (outer, inner) = split_type(ty);
        let word = match (outer.as_str(), inner) {
            ("Option", Some(inner)) => return self.name_type(inner),
            ("Vec", Some(inner)) => return format!("list of {}", self.name_type(inner)),
            ("BTreeMap", Some(inner)) => return format!("table of {}", self.name_type(inner)),
            (name, _) if self.enums.contains_key(name) => return self.enums[name].join(" or "),
            ("bool", _) => "`true` or `false`",
            ("u16" | "u32" | "u64" | "usize" | "NodeId", _) => "number",
            ("String" | "NodeName" | "ConsumerPattern", _) => "text",
            ("AccountId" | "ClusterId", _) => "id",
            ("PathBuf", _) => "path",
            ("FileMode", _) => "mode",
            ("ByteSize", _) => "size",
            ("Duration", _) => "duration",
            ("DurationOrNever", _) => "duration or `\"never\"`",
            ("SocketAddr", _) => "IP:PORT",
            ("HostPort", _) => "HOST:PORT",
            _ => panic!("the manual has no word for the type {outer}: add one here"),
        };
        word.to_owned()
    }
}

/// Returns the name of a type and its last argument: `Vec<HostPort>` gives `Vec` and `HostPort`.
fn split_type(ty: &Type) -> (String, Option<&Type>) {
    let Type::Path(ty) = ty else { panic!("a key has a type without a name") };
    let last = ty.path.segments.last().unwrap();
    let inner = match &last.arguments {
        PathArguments::AngleBracketed(arguments) => arguments.args.last(),
        _ => None,
    };
    (last.ident.to_string(), if let Some(GenericArgument::Type(inner)) = inner { Some(inner) } else { None })
}

/// Returns a doc comment as one paragraph.
fn read_doc(attributes: &[Attribute]) -> String {
    let mut text = String::new();
    for attribute in attributes.iter().filter(|attribute| attribute.path().is_ident("doc")) {
        if let Meta::NameValue(doc) = &attribute.meta
            && let Expr::Lit(line) = &doc.value
            && let Lit::Str(line) = &line.lit
        {
            text += &line.value();
        }
    }
    text.trim().to_owned()
}

/// Returns true if `#[serde(…)]` has this option, alone or with any value.
fn has_serde_option(attributes: &[Attribute], wanted: &str) -> bool {
    let lists = attributes.iter().filter(|attribute| attribute.path().is_ident("serde"));
    lists.map(|list| list.meta.require_list().unwrap().tokens.to_string()).any(|options| {
        options
            .split(',')
            .filter_map(|option| option.trim().strip_prefix(wanted))
            .any(|rest| rest.is_empty() || rest.starts_with(" ="))
    })
}
