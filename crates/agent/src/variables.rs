//! Chooses which secrets a command gets as environment variables, and under which names.

use std::collections::BTreeMap;

use cli_core::Failure;
use wire::v1;

/// Variables that can make a program run other code, read other files or connect to other hosts. A secret is passed
/// under such a name only if the user requests that with `--map`. The list cannot be complete, but it blocks the
/// well-known attacks by someone who can write to a bound store. `*` matches any suffix.
const HARMFUL: [&str; 39] = [
    "PATH",
    "HOME",
    "SHELL",
    "IFS",
    "PS4",
    "LD_*",
    "DYLD_*",
    "GCONV_PATH",
    "LOCPATH",
    "GLIBC_TUNABLES",
    "MALLOC_*",
    "BASH_*",
    "SHELLOPTS",
    "PROMPT_COMMAND",
    "NODE_*",
    "NPM_*",
    "PYTHON*",
    "PERL*",
    "RUBY*",
    "GEM_*",
    "BUNDLE_*",
    "JAVA_*",
    "_JAVA_*",
    "JDK_*",
    "CLASSPATH",
    "DOTNET_*",
    "COR_*",
    "CORECLR_*",
    "PHP*",
    "GIT_*",
    "EDITOR",
    "VISUAL",
    "PAGER",
    "OPENSSL_*",
    "SSL_CERT_*",
    "HTTP_PROXY",
    "HTTPS_PROXY",
    "ALL_PROXY",
    "CINNABAR*",
];
/// Variables that can change a program's behaviour, but whose names are also common for ordinary settings. The user can
/// allow such a name with `--map` or `--only`.
const RISKY: &[&str] = &[
    "ENV",
    "ZDOTDIR",
    "FPATH",
    "CDPATH",
    "TMPDIR",
    "XDG_*",
    "TERMINFO*",
    "HOSTALIASES",
    "NLSPATH",
    "BROWSER",
    "MANPAGER",
    "TAR_OPTIONS",
    "ZIPOPT",
    "RSYNC_RSH",
    "RSYNC_CONNECT_PROG",
    "MAKEFLAGS",
    "MAKEFILES",
    "LESSOPEN",
    "LESSCLOSE",
    "SSH_ASKPASS*",
    "SUDO_ASKPASS",
    "LUA_*",
    "ERL_*",
    "ELIXIR_ERL_OPTIONS",
    "GUNICORN_CMD_ARGS",
    "UWSGI_*",
    "CATALINA_*",
    "MAVEN_OPTS",
    "GRADLE_OPTS",
    "JVM_OPTS",
    "BUN_OPTIONS",
    "GOFLAGS",
    "GODEBUG",
    "RUSTC_WRAPPER",
    "CURL_HOME",
    "WGETRC",
    "KUBECONFIG",
    "KRB5_CONFIG",
    "DOCKER_HOST",
    "CURL_CA_BUNDLE",
    "REQUESTS_CA_BUNDLE",
    "SSLKEYLOGFILE",
    "GRPC_PROXY",
    "AWS_CA_BUNDLE",
    "AWS_CONFIG_FILE",
    "AWS_ENDPOINT_URL*",
];
/// Names that match a harmful prefix but are safe.
const HARMLESS: [&str; 2] = ["NODE_ENV", "DOTNET_ENVIRONMENT"];
/// Suffixes of credentials such as `NPM_TOKEN` and `LD_SDK_KEY`. No harmful variable has one.
const CREDENTIAL_SUFFIXES: [&str; 7] = ["_TOKEN", "_KEY", "_SECRET", "_PASSWORD", "_PASS", "_USER", "_USERNAME"];

/// An environment variable, and the secret that supplies its value.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Variable {
    pub(crate) name: String,
    pub(crate) binding: String,
    pub(crate) secret: String,
    /// Changes whenever the value does.
    pub(crate) tag: u64,
    /// Whether the command needs this variable to start. True if the user requested it by name, or if the running
    /// command has it.
    pub(crate) is_required: bool,
}

/// The variables of a command, and the reasons why other readable secrets were skipped.
#[derive(Debug)]
pub(crate) struct VariableChoice {
    pub(crate) variables: Vec<Variable>,
    pub(crate) skipped: Vec<String>,
    /// Warnings about ambiguous names that are passed only because the running command already has them.
    pub(crate) contested: Vec<String>,
}

/// Chooses the variables: all secrets that the consumer may read, or those in `only`, plus the mappings in `map`. Every
/// variable of the running command (`held`) must still be available. The result is sorted by name.
///
/// A secret that cannot be passed is skipped, unless the user requested it by name. Otherwise, anyone who may add a
/// secret to a bound store could keep the command from starting.
pub(crate) fn choose(
    bound: &[v1::Bound],
    only: &[String],
    map: &[String],
    held: &[Variable],
) -> Result<VariableChoice, Failure> {
    let mut chosen = VariableChoice {
        variables: map.iter().map(|text| parse_mapping(bound, text)).collect::<Result<_, _>>()?,
        skipped: Vec::new(),
        contested: Vec::new(),
    };
    let held: BTreeMap<&str, &Variable> = held.iter().map(|variable| (variable.name.as_str(), variable)).collect();

    let mut by_name: BTreeMap<String, Vec<&v1::Bound>> = BTreeMap::new();
    for entry in bound {
        by_name.entry(derive_name(entry)).or_default().push(entry);
    }

    if only.is_empty() {
        by_name.retain(|name, _| !chosen.variables.iter().any(|mapped| mapped.name == *name));
        for (name, candidates) in &by_name {
            let before = held.get(name.as_str()).copied();
            // A binding's name was chosen deliberately, so it is trusted like a name in `--only`.
            let is_binding = candidates.iter().any(|entry| entry.secret.is_empty());
            let blocklists: [&[&str]; 2] = [&HARMFUL, if is_binding { &[] } else { RISKY }];
            let source = reject_unsafe_name(name, candidates[0], &blocklists)
                .and_then(|()| choose_source(name, candidates, before, &mut chosen.contested));
            match source {
                Ok(entry) => chosen.variables.push(make_variable(name.clone(), entry, before.is_some())),
                Err(reason) => chosen.skipped.push(reason),
            }
        }
    }

    for wanted in only.iter().map(|wanted| wanted.trim()) {
        if chosen.variables.iter().any(|variable| variable.name == wanted) {
            continue;
        }

        let by_path = find_by_path(bound, wanted).filter(|entry| !entry.secret.is_empty());
        let name = by_path.map_or_else(|| sanitize_name(wanted), derive_name);
        let candidates = match by_path {
            Some(entry) => vec![entry],
            None => by_name.get(&name).cloned().ok_or_else(|| reject_unbound(wanted, bound))?,
        };

        reject_unsafe_name(&name, candidates[0], &[&HARMFUL]).map_err(Failure::usage)?;
        let entry = choose_source(&name, &candidates, held.get(name.as_str()).copied(), &mut chosen.contested)
            .map_err(Failure::usage)?;
        chosen.variables.push(make_variable(name, entry, true));
    }

    // If two variables have the same name, the later one wins.
    let unique: BTreeMap<String, Variable> =
        chosen.variables.into_iter().map(|variable| (variable.name.clone(), variable)).collect();
    let gone: Vec<&str> = held.into_keys().filter(|name| !unique.contains_key(*name)).collect();
    if !gone.is_empty() {
        return Err(Failure::failed(format!(
            "{} can no longer be read; the command is not restarted until all its secrets are available",
            gone.join(", ")
        )));
    }
    Ok(VariableChoice { variables: unique.into_values().collect(), ..chosen })
}

/// Parses the name by which a program or a template refers to a secret: `DB`, or `STORE/NAME` for a secret of a bound
/// store.
pub(crate) fn parse_path(path: &str) -> v1::Wanted {
    match path.split_once('/') {
        Some((store, secret)) => {
            v1::Wanted { binding: types::name_store_binding(store), secret: secret.to_owned(), which: None }
        }
        None => v1::Wanted { binding: path.to_owned(), secret: String::new(), which: None },
    }
}

fn make_variable(name: String, entry: &v1::Bound, is_required: bool) -> Variable {
    Variable { name, binding: entry.binding.clone(), secret: entry.secret.clone(), tag: entry.tag, is_required }
}

/// Chooses among secrets that map to the same name, or returns the reason why it cannot.
///
/// A binding takes precedence over the secrets of bound stores. That is safe, because creating a binding that shadows a
/// secret requires permissions in the secret's store.
///
/// Two stores that supply the same name are a conflict. If either took precedence, its writers could override the other
/// store's value. There is no conflict if the values are the same, or if the running command already uses one of the
/// secrets.
fn choose_source<'a>(
    name: &str,
    candidates: &[&'a v1::Bound],
    held: Option<&Variable>,
    contested: &mut Vec<String>,
) -> Result<&'a v1::Bound, String> {
    if let [binding] = candidates.iter().filter(|entry| entry.secret.is_empty()).collect::<Vec<_>>()[..] {
        return Ok(binding);
    }

    let kept = candidates
        .iter()
        .find(|entry| held.is_some_and(|held| held.binding == entry.binding && held.secret == entry.secret));
    if candidates.iter().all(|entry| entry.tag == candidates[0].tag) {
        return Ok(kept.unwrap_or(&candidates[0]));
    }

    let paths: Vec<String> = candidates.iter().map(|entry| format_path(entry)).collect();
    let choices: Vec<String> = paths.iter().map(|path| format!("`--map {name}={path}`")).collect();
    let conflict = format!("it matches {}; choose with {}", paths.join(" and "), choices.join(" or "));
    let kept = kept.ok_or_else(|| format!("{name} was skipped because {conflict}"))?;
    contested.push(format!("{name} keeps using {} only until `exec` exits, because {conflict}", format_path(kept)));
    Ok(kept)
}

fn reject_unsafe_name(name: &str, source: &v1::Bound, lists: &[&[&str]]) -> Result<(), String> {
    if !lists.iter().any(|list| is_listed(name, list)) {
        return Ok(());
    }
    Err(format!(
        "{name} was skipped because it changes how programs run; use `--map {name}={}` to pass it anyway",
        format_path(source)
    ))
}

fn find_by_path<'a>(bound: &'a [v1::Bound], path: &str) -> Option<&'a v1::Bound> {
    let v1::Wanted { binding, secret, .. } = parse_path(path);
    bound.iter().find(|entry| entry.binding == binding && entry.secret == secret)
}

/// Parses `NAME=BINDING` or `NAME=STORE/SECRET`.
fn parse_mapping(bound: &[v1::Bound], text: &str) -> Result<Variable, Failure> {
    let (name, path) =
        text.split_once('=').ok_or_else(|| Failure::usage("--map takes NAME=BINDING, or NAME=STORE/SECRET"))?;
    let usable = !name.is_empty() && !name.starts_with(|c: char| c.is_ascii_digit()) && sanitize_name(name) == name;
    if !usable {
        return Err(Failure::usage(
            "--map: a variable's name may contain only letters, digits and `_`, and must not begin with a digit",
        ));
    }

    let found = find_by_path(bound, path).ok_or_else(|| reject_unbound(path, bound))?;
    Ok(make_variable(name.to_owned(), found, true))
}

fn derive_name(entry: &v1::Bound) -> String {
    sanitize_name(if entry.secret.is_empty() { &entry.binding } else { &entry.secret })
}

fn format_path(entry: &v1::Bound) -> String {
    if entry.secret.is_empty() { entry.binding.clone() } else { format!("{}/{}", entry.binding, entry.secret) }
}

/// Replaces each character that a shell does not allow in a variable name with `_`.
fn sanitize_name(name: &str) -> String {
    name.chars().map(|c| if c.is_ascii_alphanumeric() { c } else { '_' }).collect()
}

fn is_listed(name: &str, list: &[&str]) -> bool {
    let name = name.to_ascii_uppercase();
    if HARMLESS.contains(&name.as_str()) || CREDENTIAL_SUFFIXES.iter().any(|suffix| name.ends_with(suffix)) {
        return false;
    }
    list.iter().any(|known| known.strip_suffix('*').map_or(*known == name, |prefix| name.starts_with(prefix)))
}

fn reject_unbound(missing: &str, bound: &[v1::Bound]) -> Failure {
    const SHOWN_MAX: usize = 20;
    let known: Vec<String> = bound.iter().take(SHOWN_MAX).map(format_path).collect();
    let known = if known.is_empty() { "nothing".to_owned() } else { known.join(", ") };
    let more = if bound.len() > SHOWN_MAX { " and more" } else { "" };

    Failure::with_kind(
        wire::ErrorKind::NotBound,
        format!(
            "the consumer cannot read {missing}; it can read {known}{more}. Bind it first: `cinnabar bind \
             KIND/NAME VAR=STORE/NAME`"
        ),
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    fn bound(names: &[(&str, &str)]) -> Vec<v1::Bound> {
        names
            .iter()
            .zip(0..)
            .map(|((binding, secret), tag)| v1::Bound {
                binding: (*binding).into(),
                secret: (*secret).into(),
                version: 1,
                tag,
            })
            .collect()
    }

    fn names(bound: &[v1::Bound], only: &[&str], map: &[&str]) -> Vec<String> {
        let text = |list: &[&str]| list.iter().map(|entry| (*entry).to_owned()).collect::<Vec<_>>();
        let path = |entry: &Variable| {
            if entry.secret.is_empty() { entry.binding.clone() } else { format!("{}/{}", entry.binding, entry.secret) }
        };
        let chosen = choose(bound, &text(only), &text(map), &[]).unwrap();
        chosen.variables.iter().map(|entry| format!("{}={}", entry.name, path(entry))).collect()
    }

    fn rejection(bound: &[v1::Bound], only: &str, map: &[&str]) -> String {
        let map: Vec<String> = map.iter().map(|entry| (*entry).to_owned()).collect();
        let only: Vec<String> = only.split(',').filter(|entry| !entry.is_empty()).map(ToOwned::to_owned).collect();
        choose(bound, &only, &map, &[]).unwrap_err().to_string()
    }

    #[test]
    fn only_and_map_options_select_variables() {
        let all = bound(&[("DB", ""), ("my_store", "api-key"), ("my_store", "TOKEN")]);
        assert_eq!(names(&all, &[], &[]), ["DB=DB", "TOKEN=my_store/TOKEN", "api_key=my_store/api-key"]);
        assert_eq!(names(&all, &["DB"], &["KEY=my-store/api-key"]), ["DB=DB", "KEY=my_store/api-key"]);
        assert_eq!(names(&all, &["KEY"], &["KEY=my_store/api-key"]), ["KEY=my_store/api-key"]);
        assert_eq!(
            names(&all, &["my_store/TOKEN", " api-key"], &[]),
            ["TOKEN=my_store/TOKEN", "api_key=my_store/api-key"]
        );

        for (only, map) in [("NOTHING", "A=DB"), ("DB", "A=NOTHING")] {
            let rejection = rejection(&all, only, &[map]);
            assert!(rejection.contains("cannot read NOTHING") && rejection.contains("my_store/TOKEN"), "{rejection}");
        }
        for map in ["DB", "1A=DB", "=DB", "A-B=DB"] {
            rejection(&all, "", &[map]);
        }
    }

    #[test]
    fn running_command_keeps_its_variables_and_their_sources() {
        let held = choose(&bound(&[("one", "DB")]), &[], &[], &[]).unwrap().variables;

        for only in [&[][..], &["DB".to_owned()]] {
            let next = choose(&bound(&[("other", "DB"), ("one", "DB")]), only, &[], &held).unwrap();
            assert!(next.contested[0].starts_with("DB keeps using one/DB"), "{next:?}");
            let next = next.variables;
            assert!(next.len() == 1 && next[0].binding == "one" && next[0].is_required, "{next:?}");
        }

        assert!(
            choose(&bound(&[("one", "KEY")]), &[], &[], &held)
                .unwrap_err()
                .to_string()
                .starts_with("DB can no longer be read")
        );
    }

    #[test]
    fn name_shared_by_conflicting_store_secrets_is_skipped() {
        let mut all = bound(&[("DB", ""), ("one", "DB"), ("one", "KEY"), ("two", "KEY")]);
        assert_eq!(names(&all, &[], &[]), ["DB=DB"]);
        assert!(choose(&all, &[], &[], &[]).unwrap().skipped[0].contains("matches one/KEY and two/KEY"));

        assert_eq!(names(&all, &[], &["KEY=two/KEY"]), ["DB=DB", "KEY=two/KEY"]);
        assert_eq!(names(&all, &["one/KEY"], &[]), ["KEY=one/KEY"]);
        assert!(rejection(&all, "KEY", &[]).contains("--map KEY=one/KEY"));

        all[3].tag = all[2].tag;
        assert_eq!(names(&all, &[], &[]), ["DB=DB", "KEY=one/KEY"]);
    }

    #[test]
    fn unsafe_variable_names_are_skipped_by_default() {
        let all =
            bound(&[("shared", "LD_PRELOAD"), ("shared", "path"), ("shared", "NODE_OPTIONS"), ("shared", "PATHOLOGY")]);
        assert_eq!(names(&all, &[], &[]), ["PATHOLOGY=shared/PATHOLOGY"]);
        assert!(choose(&all, &[], &[], &[]).unwrap().skipped[0].contains("--map LD_PRELOAD=shared/LD_PRELOAD"));

        for ordinary in ["NODE_ENV", "NPM_TOKEN", "LD_SDK_KEY", "JAVA_KEYSTORE_PASSWORD"] {
            assert_eq!(names(&bound(&[("shared", ordinary)]), &[], &[]), [format!("{ordinary}=shared/{ordinary}")]);
        }

        assert_eq!(choose(&all, &[], &[], &[]).unwrap().skipped.len(), 3);
        assert_eq!(
            names(&all, &[], &["NODE_OPTIONS=shared/NODE_OPTIONS"]),
            ["NODE_OPTIONS=shared/NODE_OPTIONS", "PATHOLOGY=shared/PATHOLOGY"]
        );

        for risky in ["ENV", "TAR_OPTIONS", "LUA_INIT_5_4", "XDG_CONFIG_HOME", "AWS_ENDPOINT_URL_S3"] {
            assert_eq!(names(&bound(&[(risky, "")]), &[], &[]).len(), 1, "{risky}");
            let all = bound(&[("shared", risky)]);
            assert_eq!((names(&all, &[], &[]).len(), names(&all, &[risky], &[]).len()), (0, 1), "{risky}");
        }

        for only in ["LD_PRELOAD", "shared/LD_PRELOAD"] {
            assert!(rejection(&all, only, &[]).contains("changes how programs run"), "{only}");
        }
    }
}
