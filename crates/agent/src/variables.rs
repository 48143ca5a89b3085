//! Chooses which secrets a command gets as environment variables, and under which names.

use std::collections::BTreeMap;

use cli_core::Failure;
use wire::v1;

/// These variables can make a program run other code, read other files or talk to other hosts. Only `--map` passes
/// them. No list can be complete, so this only takes the well-known ways from whoever may write to a bound store. A `*`
/// stands for any ending.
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
/// These variables can steer a program, too, but people also keep ordinary settings under such names. So `--only`
/// passes them as well.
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
/// These begin like harmful variables, but no program is steered by them.
const HARMLESS: [&str; 2] = ["NODE_ENV", "DOTNET_ENVIRONMENT"];
/// Credentials end like this, such as `NPM_TOKEN` and `LD_SDK_KEY`. No harmful variable does.
const CREDENTIALS: [&str; 7] = ["_TOKEN", "_KEY", "_SECRET", "_PASSWORD", "_PASS", "_USER", "_USERNAME"];

/// A variable, and the secret that it gets.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Variable {
    pub(crate) name: String,
    pub(crate) binding: String,
    pub(crate) secret: String,
    /// A new value has a new tag.
    pub(crate) tag: u64,
    /// The user named this variable, or the running command has it. So the command must not start without it.
    pub(crate) is_wanted: bool,
}

/// The variables of a command, and the reasons why it does not get the other secrets that it may read.
#[derive(Debug)]
pub(crate) struct VariableChoice {
    pub(crate) variables: Vec<Variable>,
    pub(crate) left_out: Vec<String>,
    /// These variables are chosen only because the running command has them. Without that, their names would occur
    /// twice.
    pub(crate) contested: Vec<String>,
}

/// Chooses the variables: all secrets that the consumer may read, or only those in `only`. Those in `map` are added
/// under the names that it gives them. `held` has the variables of the running command, and each of them must be found
/// again. The result is sorted by name.
///
/// Whoever may add a secret to a bound store must not be able to stop the command. So a secret that cannot be passed is
/// left out, unless the user has named it.
pub(crate) fn choose(
    bound: &[v1::Bound],
    only: &[String],
    map: &[String],
    held: &[Variable],
) -> Result<VariableChoice, Failure> {
    let mut chosen = VariableChoice {
        variables: map.iter().map(|text| parse_mapping(bound, text)).collect::<Result<_, _>>()?,
        left_out: Vec::new(),
        contested: Vec::new(),
    };
    let held: BTreeMap<&str, &Variable> = held.iter().map(|variable| (variable.name.as_str(), variable)).collect();
    let mut by_name: BTreeMap<String, Vec<&v1::Bound>> = BTreeMap::new();
    for one in bound {
        by_name.entry(derive_name(one)).or_default().push(one);
    }
    if only.is_empty() {
        by_name.retain(|name, _| !chosen.variables.iter().any(|mapped| mapped.name == *name));
        for (name, candidates) in &by_name {
            let before = held.get(name.as_str()).copied();
            // Somebody has chosen the name of a binding on purpose, as with `--only`.
            let is_binding = candidates.iter().any(|one| one.secret.is_empty());
            match reject_steering(name, candidates[0], &[&HARMFUL, if is_binding { &[] } else { RISKY }])
                .and_then(|()| choose_source(name, candidates, before, &mut chosen.contested))
            {
                Ok(one) => chosen.variables.push(make_variable(name.clone(), one, before.is_some())),
                Err(reason) => chosen.left_out.push(reason),
            }
        }
    }
    for wanted in only.iter().map(|wanted| wanted.trim()) {
        if chosen.variables.iter().any(|variable| variable.name == wanted) {
            continue;
        }
        let by_path = find_by_path(bound, wanted).filter(|one| !one.secret.is_empty());
        let name = by_path.map_or_else(|| sanitize_name(wanted), derive_name);
        let candidates = by_path
            .map(|one| vec![one])
            .or_else(|| by_name.get(&name).cloned())
            .ok_or_else(|| reject_unbound(wanted, bound))?;
        reject_steering(&name, candidates[0], &[&HARMFUL]).map_err(Failure::usage)?;
        let one = choose_source(&name, &candidates, held.get(name.as_str()).copied(), &mut chosen.contested)
            .map_err(Failure::usage)?;
        chosen.variables.push(make_variable(name, one, true));
    }
    // If two variables have one name, the command gets the later one.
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

fn make_variable(name: String, one: &v1::Bound, is_wanted: bool) -> Variable {
    Variable { name, binding: one.binding.clone(), secret: one.secret.clone(), tag: one.tag, is_wanted }
}

/// Chooses among the secrets that have one name, or says why it cannot.
///
/// A binding goes before the secrets of bound stores: hiding a secret that exists there takes rights in its store. No
/// store goes before another, because the writer of one could then replace a value of the other. But a running command
/// keeps the secret that it has, and the same value under two paths is no conflict.
fn choose_source<'a>(
    name: &str,
    candidates: &[&'a v1::Bound],
    held: Option<&Variable>,
    contested: &mut Vec<String>,
) -> Result<&'a v1::Bound, String> {
    if let [binding] = candidates.iter().filter(|one| one.secret.is_empty()).collect::<Vec<_>>()[..] {
        return Ok(binding);
    }
    let kept =
        candidates.iter().find(|one| held.is_some_and(|held| held.binding == one.binding && held.secret == one.secret));
    if candidates.iter().all(|one| one.tag == candidates[0].tag) {
        return Ok(kept.unwrap_or(&candidates[0]));
    }
    let paths: Vec<String> = candidates.iter().map(|one| format_path(one)).collect();
    let choices: Vec<String> = paths.iter().map(|path| format!("`--map {name}={path}`")).collect();
    let conflict = format!("it matches {}; choose with {}", paths.join(" and "), choices.join(" or "));
    let kept = kept.ok_or_else(|| format!("{name} was skipped because {conflict}"))?;
    contested.push(format!("{name} keeps using {} only until `exec` exits, because {conflict}", format_path(kept)));
    Ok(kept)
}

fn reject_steering(name: &str, source: &v1::Bound, lists: &[&[&str]]) -> Result<(), String> {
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
    bound.iter().find(|one| one.binding == binding && one.secret == secret)
}

/// Reads `NAME=BINDING` or `NAME=STORE/SECRET`.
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

fn is_listed(name: &str, list: &[&str]) -> bool {
    let name = name.to_ascii_uppercase();
    if HARMLESS.contains(&name.as_str()) || CREDENTIALS.iter().any(|ending| name.ends_with(ending)) {
        return false;
    }
    list.iter().any(|known| known.strip_suffix('*').map_or(*known == name, |start| name.starts_with(start)))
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
        let text = |list: &[&str]| list.iter().map(|one| (*one).to_owned()).collect::<Vec<_>>();
        let path = |one: &Variable| {
            if one.secret.is_empty() { one.binding.clone() } else { format!("{}/{}", one.binding, one.secret) }
        };
        let chosen = choose(bound, &text(only), &text(map), &[]).unwrap();
        chosen.variables.iter().map(|one| format!("{}={}", one.name, path(one))).collect()
    }

    fn rejection(bound: &[v1::Bound], only: &str, map: &[&str]) -> String {
        let map: Vec<String> = map.iter().map(|one| (*one).to_owned()).collect();
        let only: Vec<String> = only.split(',').filter(|one| !one.is_empty()).map(ToOwned::to_owned).collect();
        choose(bound, &only, &map, &[]).unwrap_err().to_string()
    }

    #[test]
    fn command_gets_all_secrets_or_those_that_were_named() {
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
    fn running_command_keeps_the_source_of_each_variable_and_loses_none() {
        let held = choose(&bound(&[("one", "DB")]), &[], &[], &[]).unwrap().variables;
        for only in [&[][..], &["DB".to_owned()]] {
            let next = choose(&bound(&[("other", "DB"), ("one", "DB")]), only, &[], &held).unwrap();
            assert!(next.contested[0].starts_with("DB keeps using one/DB"), "{next:?}");
            let next = next.variables;
            assert!(next.len() == 1 && next[0].binding == "one" && next[0].is_wanted, "{next:?}");
        }
        assert!(
            choose(&bound(&[("one", "KEY")]), &[], &[], &held)
                .unwrap_err()
                .to_string()
                .starts_with("DB can no longer be read")
        );
    }

    #[test]
    fn name_that_occurs_twice_is_left_out_unless_it_is_a_binding_or_the_value_is_the_same() {
        let mut all = bound(&[("DB", ""), ("one", "DB"), ("one", "KEY"), ("two", "KEY")]);
        assert_eq!(names(&all, &[], &[]), ["DB=DB"]);
        assert!(choose(&all, &[], &[], &[]).unwrap().left_out[0].contains("matches one/KEY and two/KEY"));
        assert_eq!(names(&all, &[], &["KEY=two/KEY"]), ["DB=DB", "KEY=two/KEY"]);
        assert_eq!(names(&all, &["one/KEY"], &[]), ["KEY=one/KEY"]);
        assert!(rejection(&all, "KEY", &[]).contains("--map KEY=one/KEY"));
        all[3].tag = all[2].tag;
        assert_eq!(names(&all, &[], &[]), ["DB=DB", "KEY=one/KEY"]);
    }

    #[test]
    fn secret_that_would_change_how_programs_run_is_left_out_unless_it_was_asked_for() {
        let all =
            bound(&[("shared", "LD_PRELOAD"), ("shared", "path"), ("shared", "NODE_OPTIONS"), ("shared", "PATHOLOGY")]);
        assert_eq!(names(&all, &[], &[]), ["PATHOLOGY=shared/PATHOLOGY"]);
        assert!(choose(&all, &[], &[], &[]).unwrap().left_out[0].contains("--map LD_PRELOAD=shared/LD_PRELOAD"));
        for ordinary in ["NODE_ENV", "NPM_TOKEN", "LD_SDK_KEY", "JAVA_KEYSTORE_PASSWORD"] {
            assert_eq!(names(&bound(&[("shared", ordinary)]), &[], &[]), [format!("{ordinary}=shared/{ordinary}")]);
        }
        assert_eq!(choose(&all, &[], &[], &[]).unwrap().left_out.len(), 3);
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
