//! Chooses which secrets a command gets as environment variables, and under which names.

use std::collections::BTreeSet;

use wire::v1;

use crate::Failure;

/// These variables can make a program run other code, read other files or talk to other hosts. Whoever may write to a bound store must not
/// gain that power. A `*` stands for any ending.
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
/// These begin like harmful variables, but no program is steered by them.
const HARMLESS: [&str; 2] = ["NODE_ENV", "DOTNET_ENVIRONMENT"];
/// Credentials end like this, such as `NPM_TOKEN` and `LD_SDK_KEY`. No harmful variable does.
const CREDENTIALS: [&str; 7] = ["_TOKEN", "_KEY", "_SECRET", "_PASSWORD", "_PASS", "_USER", "_USERNAME"];

/// A variable, and the secret that it gets.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Variable {
    pub(super) name: String,
    pub(super) binding: String,
    pub(super) secret: String,
    /// A new value has a new tag.
    pub(super) tag: u64,
    /// The user named this variable, so the command must not start without it.
    pub(super) is_wanted: bool,
}

/// The variables of a command, and the reasons why it does not get the other secrets that it may read.
#[derive(Debug)]
pub(super) struct VariableChoice {
    pub(super) variables: Vec<Variable>,
    pub(super) left_out: Vec<String>,
}

/// Chooses the variables: all secrets that the consumer may read, or only those
/// in `only`. Those in `map` are added under the names that it gives them.
///
/// Whoever may add a secret to a bound store must not be able to stop the command.
/// So a secret that cannot be passed is left out, unless the user has named it.
pub(super) fn choose(bound: &[v1::Bound], only: &[String], map: &[String]) -> Result<VariableChoice, Failure> {
    let mut chosen =
        VariableChoice { variables: map.iter().map(|text| parse_mapping(bound, text)).collect::<Result<_, _>>()?, left_out: Vec::new() };
    if only.is_empty() {
        let names: BTreeSet<String> = bound.iter().map(derive_name).collect();
        for name in names.into_iter().filter(|name| !map.iter().any(|text| text.split_once('=').is_some_and(|(mapped, _)| mapped == name)))
        {
            match find_by_name(bound, &name) {
                Ok(one) => chosen.variables.push(make_variable(name, one, false)),
                Err(reason) => chosen.left_out.push(reason),
            }
        }
    }
    for wanted in only.iter().map(|wanted| wanted.trim()) {
        if chosen.variables.iter().any(|variable| variable.name == wanted) {
            continue;
        }
        let by_path = bound.iter().find(|one| format_path(one) == wanted);
        let name = by_path.map_or_else(|| sanitize_name(wanted), derive_name);
        if !bound.iter().any(|one| derive_name(one) == name) {
            return Err(refuse_unbound(wanted, bound));
        }
        let one = match by_path {
            Some(one) if !is_harmful(&name) => one,
            _ => find_by_name(bound, &name).map_err(Failure::usage)?,
        };
        chosen.variables.push(make_variable(derive_name(one), one, true));
    }
    chosen.variables.sort_by(|a, b| a.name.cmp(&b.name));
    Ok(chosen)
}

/// Parses the name by which a program or a template refers to a secret: `DB`, or `STORE/NAME` for a secret of a bound store.
pub(super) fn parse_path(path: &str) -> v1::Wanted {
    match path.split_once('/') {
        // The binding to a store has the store's name, with `_` for `-`.
        Some((store, secret)) => v1::Wanted { binding: store.replace('-', "_"), secret: secret.to_owned(), which: None },
        None => v1::Wanted { binding: path.to_owned(), secret: String::new(), which: None },
    }
}

fn make_variable(name: String, one: &v1::Bound, is_wanted: bool) -> Variable {
    Variable { name, binding: one.binding.clone(), secret: one.secret.clone(), tag: one.tag, is_wanted }
}

/// Finds the one secret that a variable of this name stands for, or says why
/// there is none. A binding to a secret goes before the secrets of a bound store.
fn find_by_name<'a>(bound: &'a [v1::Bound], name: &str) -> Result<&'a v1::Bound, String> {
    let all: Vec<&v1::Bound> = bound.iter().filter(|one| derive_name(one) == name).collect();
    if is_harmful(name) {
        let path = all.first().map(|one| format_path(one)).unwrap_or_default();
        return Err(format!("{name} is left out, because it changes how programs run; `--map {name}={path}` gives it to the command"));
    }
    let own: Vec<&v1::Bound> = all.iter().copied().filter(|one| one.secret.is_empty()).collect();
    match (&own[..], &all[..]) {
        ([one], _) | ([], [one]) => Ok(one),
        _ => {
            let paths: Vec<String> = all.iter().map(|one| format_path(one)).collect();
            let (first, paths) = (paths.first().cloned().unwrap_or_default(), paths.join(" and "));
            Err(format!("{name} is left out, because it could be {paths}; choose one, as in `--map {name}={first}`"))
        }
    }
}

/// Reads `NAME=BINDING` or `NAME=STORE/SECRET`.
fn parse_mapping(bound: &[v1::Bound], text: &str) -> Result<Variable, Failure> {
    let (name, path) = text.split_once('=').ok_or_else(|| Failure::usage("--map takes NAME=BINDING, or NAME=STORE/SECRET"))?;
    let usable = !name.is_empty() && !name.starts_with(|c: char| c.is_ascii_digit()) && sanitize_name(name) == name;
    if !usable {
        return Err(Failure::usage("--map: a variable's name may contain only letters, digits and `_`, and must not begin with a digit"));
    }
    let v1::Wanted { binding, secret, .. } = parse_path(path);
    let found = bound.iter().find(|one| one.binding == binding && one.secret == secret).ok_or_else(|| refuse_unbound(path, bound))?;
    Ok(make_variable(name.to_owned(), found, true))
}

fn derive_name(one: &v1::Bound) -> String {
    sanitize_name(if one.secret.is_empty() { &one.binding } else { &one.secret })
}

fn format_path(one: &v1::Bound) -> String {
    if one.secret.is_empty() { one.binding.clone() } else { format!("{}/{}", one.binding, one.secret) }
}

/// Replaces all characters by `_` that a shell does not allow in a variable's name.
fn sanitize_name(name: &str) -> String {
    name.chars().map(|c| if c.is_ascii_alphanumeric() { c } else { '_' }).collect()
}

fn is_harmful(name: &str) -> bool {
    let name = name.to_ascii_uppercase();
    if HARMLESS.contains(&name.as_str()) || CREDENTIALS.iter().any(|ending| name.ends_with(ending)) {
        return false;
    }
    HARMFUL.iter().any(|known| known.strip_suffix('*').map_or(*known == name, |start| name.starts_with(start)))
}

fn refuse_unbound(missing: &str, bound: &[v1::Bound]) -> Failure {
    const SHOWN_MAX: usize = 20;
    let known: Vec<String> = bound.iter().take(SHOWN_MAX).map(format_path).collect();
    let known = if known.is_empty() { "nothing".to_owned() } else { known.join(", ") };
    let more = if bound.len() > SHOWN_MAX { " and more" } else { "" };
    Failure::with_kind(
        wire::ErrorKind::NotBound,
        format!("the consumer may not read {missing}; it may read {known}{more}. Bind it first: `cinnabar bind KIND/NAME VAR=STORE/NAME`"),
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    fn bound(names: &[(&str, &str)]) -> Vec<v1::Bound> {
        names
            .iter()
            .map(|(binding, secret)| v1::Bound { binding: (*binding).into(), secret: (*secret).into(), version: 1, tag: 7 })
            .collect()
    }

    fn names(bound: &[v1::Bound], only: &[&str], map: &[&str]) -> Vec<String> {
        let text = |list: &[&str]| list.iter().map(|one| (*one).to_owned()).collect::<Vec<_>>();
        let path = |one: &Variable| if one.secret.is_empty() { one.binding.clone() } else { format!("{}/{}", one.binding, one.secret) };
        let chosen = choose(bound, &text(only), &text(map)).unwrap();
        chosen.variables.iter().map(|one| format!("{}={}", one.name, path(one))).collect()
    }

    fn refusal(bound: &[v1::Bound], only: &str, map: &[&str]) -> String {
        let map: Vec<String> = map.iter().map(|one| (*one).to_owned()).collect();
        let only: Vec<String> = only.split(',').filter(|one| !one.is_empty()).map(ToOwned::to_owned).collect();
        choose(bound, &only, &map).unwrap_err().to_string()
    }

    #[test]
    fn command_gets_all_secrets_or_those_that_were_named() {
        let all = bound(&[("DB", ""), ("my_store", "api-key"), ("my_store", "TOKEN")]);
        assert_eq!(names(&all, &[], &[]), ["DB=DB", "TOKEN=my_store/TOKEN", "api_key=my_store/api-key"]);
        assert_eq!(names(&all, &["DB"], &["KEY=my-store/api-key"]), ["DB=DB", "KEY=my_store/api-key"]);
        assert_eq!(names(&all, &["KEY"], &["KEY=my_store/api-key"]), ["KEY=my_store/api-key"]);
        assert_eq!(names(&all, &["my_store/TOKEN", " api-key"], &[]), ["TOKEN=my_store/TOKEN", "api_key=my_store/api-key"]);
        for (only, map) in [("NOTHING", "A=DB"), ("DB", "A=NOTHING")] {
            let refusal = refusal(&all, only, &[map]);
            assert!(refusal.contains("may not read NOTHING") && refusal.contains("my_store/TOKEN"), "{refusal}");
        }
        for map in ["DB", "1A=DB", "=DB", "A-B=DB"] {
            refusal(&all, "", &[map]);
        }
    }

    #[test]
    fn secret_that_somebody_adds_to_a_store_takes_no_name_and_stops_no_command() {
        let all = bound(&[("DB", ""), ("one", "DB"), ("one", "KEY"), ("two", "KEY")]);
        assert_eq!(names(&all, &[], &[]), ["DB=DB"]);
        assert!(choose(&all, &[], &[]).unwrap().left_out[0].contains("could be one/KEY and two/KEY"));
        assert_eq!(names(&all, &[], &["KEY=two/KEY"]), ["DB=DB", "KEY=two/KEY"]);
        assert_eq!(names(&all, &["one/KEY"], &[]), ["KEY=one/KEY"]);
        assert!(refusal(&all, "KEY", &[]).contains("--map KEY=one/KEY"));
    }

    #[test]
    fn secret_that_would_change_how_programs_run_is_left_out_unless_it_was_asked_for() {
        let all = bound(&[("shared", "LD_PRELOAD"), ("shared", "path"), ("shared", "NODE_OPTIONS"), ("shared", "PATHOLOGY")]);
        assert_eq!(names(&all, &[], &[]), ["PATHOLOGY=shared/PATHOLOGY"]);
        assert!(choose(&all, &[], &[]).unwrap().left_out[0].contains("--map LD_PRELOAD=shared/LD_PRELOAD"));
        for ordinary in ["NODE_ENV", "NPM_TOKEN", "LD_SDK_KEY", "JAVA_KEYSTORE_PASSWORD", "ENV"] {
            assert_eq!(names(&bound(&[("shared", ordinary)]), &[], &[]), [format!("{ordinary}=shared/{ordinary}")]);
        }
        assert_eq!(choose(&all, &[], &[]).unwrap().left_out.len(), 3);
        assert_eq!(
            names(&all, &[], &["NODE_OPTIONS=shared/NODE_OPTIONS"]),
            ["NODE_OPTIONS=shared/NODE_OPTIONS", "PATHOLOGY=shared/PATHOLOGY"]
        );
        for only in ["LD_PRELOAD", "shared/LD_PRELOAD"] {
            assert!(refusal(&all, only, &[]).contains("changes how programs run"), "{only}");
        }
    }
}
