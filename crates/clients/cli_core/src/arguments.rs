//! Parses the command line, and reports errors without echoing secret values.
//!
//! Users sometimes type a secret's value where an option or a name belongs. Echoing it in an error could leak it into a
//! CI log.

use std::{error::Error as _, ffi::OsString, io, num::ParseIntError, path::Path};

use clap::{
    Arg, Args, Command, CommandFactory, FromArgMatches, Subcommand,
    builder::StyledStr,
    error::{ContextKind, ContextValue, Error, ErrorKind},
};

use crate::{
    Cli, ExecArgs, Failure, GetArgs, Global, RenderArgs, ServerCommand, empty_arguments::reject_empty_arguments,
    overview::group_commands, proposing::check_can_propose, secret_paths::respell_secret,
};

/// Shown when the user may have passed a value as an argument.
const VALUE_ARGUMENT_ADVICE: &str = "secret values are read from stdin: `printf %s \"$VALUE\" | cinnabar …`. \
     If you passed one as an argument, it is in your shell history";
/// Options that users try for passing a secret's value.
const VALUE_OPTIONS: [&str; 6] = ["--value", "--secret", "--password", "--token", "--data", "--text"];
/// Hints for commands that do not exist, but that users of other tools are likely to try. Each row holds the parent
/// command, the guessed subcommands, and the hint that replaces clap's suggestion.
const GUESSES: &[(&str, &[&str], &str)] = &[
    ("", &["run", "env"], "to run a program with its secrets: `cinnabar exec APP -- COMMAND`"),
    ("", &["setup", "bootstrap"], "`cinnabar init` creates a cluster; `cinnabar dev` starts a local one to try"),
    ("", &["restore"], "`cinnabar backup restore` restores a backup; `cinnabar secret undelete` restores a secret"),
    ("", &["serve", "start"], "`cinnabar server` runs a node; `cinnabar dev` runs a local cluster"),
    ("", &["agent", "template"], "`cinnabar render` writes secrets to files; `cinnabar exec` passes them to a program"),
    ("", &["kv", "put", "set", "write", "list", "ls", "import"], "see `cinnabar secret --help`"),
    ("", &["export"], "`cinnabar app export APP` prints the variables of an app that you may read"),
    ("", &["bind", "unbind", "binding", "bindings"], "see `cinnabar consumer --help`"),
    ("", &["watch"], "use `cinnabar get APP VAR --watch`"),
    ("", &["quota", "quotas", "limits"], "see `cinnabar account quota --help`"),
    ("", &["snapshot", "snapshots"], "see `cinnabar backup --help`"),
    ("", &["edges", "fleet"], "`cinnabar status` lists all nodes"),
    ("", &["read"], "values are read as a consumer: see `cinnabar get` and `cinnabar render`"),
    ("", &["rotate"], "`cinnabar secret set` rotates a secret; `cinnabar key rotate` rotates encryption keys"),
    ("", &["policy", "rbac", "user", "member"], "see `cinnabar role --help`"),
    (
        "",
        &["auth", "sso", "oidc"],
        "`cinnabar login` signs you in; `cinnabar issuer` configures SSO and workload identity",
    ),
    ("", &["offboard"], "use `cinnabar access offboard PERSON`"),
    ("", &["keeper", "unseal"], "nodes unseal automatically: see `cinnabar server keeper --help`"),
    ("", &["approve", "reject", "propose"], "add --propose to a change, and see `cinnabar proposal --help`"),
    ("proposal", &["list"], "`cinnabar proposal show` lists the proposals"),
    ("proposal", &["create"], "add --propose to the command that makes the change"),
    ("", &["health"], "`cinnabar doctor` checks the cluster's health"),
    ("", &["upgrade"], "install the new version and restart each node, then see `cinnabar cluster level`"),
    ("", &["version"], "use `cinnabar --version`"),
    ("cluster", &["members"], "use `cinnabar cluster status`"),
    ("backup", &["create", "take"], "use `cinnabar backup save FILE`"),
    ("secret", &["get", "read"], "operators cannot read values. Read it as a consumer: `cinnabar get KIND/NAME VAR`"),
    (
        "secret",
        &["export", "download", "pull"],
        "`cinnabar app export APP` prints the variables of an app that you may read",
    ),
    ("secret", &["bind"], "use `cinnabar consumer bind APP STORE/NAME`"),
    ("app", &["undelete", "restore"], "use `cinnabar app delete APP --undo`"),
    ("app", &["undo", "revert"], "`cinnabar app rollback APP` reverts the last change"),
    ("app", &["compare", "diff"], "`cinnabar app promote SOURCE TARGET` compares two apps"),
    ("app", &["import", "edit"], "use `cinnabar secret import APP FILE --update`"),
    ("app", &["bind"], "use `cinnabar consumer bind APP STORE/NAME`"),
    ("store", &["rename"], "only `cinnabar app rename` renames a store. For others, use `cinnabar secret copy`"),
    ("consumer", &["rename"], "only an app can be renamed, with `cinnabar app rename`"),
    ("account", &["rename"], "use `cinnabar account edit --name`"),
    ("account", &["delete"], "accounts cannot be deleted"),
    ("secret", &["duplicate"], "`cinnabar secret copy` copies a secret without showing its value"),
    (
        "secret",
        &["rename", "move"],
        "secrets cannot be renamed. `cinnabar secret copy` copies one without showing its value",
    ),
];
/// Commonly guessed verbs, and the real verbs that each may stand for.
const SYNONYMS: [(&str, &[&str]); 8] = [
    ("rm", &["delete", "remove", "revoke"]),
    ("remove", &["delete", "revoke"]),
    ("delete", &["remove", "revoke"]),
    ("ls", &["list"]),
    ("add", &["create"]),
    ("new", &["create"]),
    ("put", &["set", "edit"]),
    ("update", &["set", "edit"]),
];
/// The commands that read a secret value or a token. An unexpected argument to one of them is likely to be that secret.
const TAKES_VALUE: [&str; 5] = ["secret", "secret create", "secret set", "login", "context add"];
type AddArguments = fn(Command) -> Command;
const SERVER_COMMANDS: [(&str, AddArguments); 4] = [
    ("exec", ExecArgs::augment_args),
    ("get", GetArgs::augment_args),
    ("render", RenderArgs::augment_args),
    ("server", ServerCommand::augment_subcommands),
];
/// A longer word in the place of a subcommand may be a passphrase.
const VERB_LETTERS_MAX: usize = 12;
/// Replaces text that may be a value in error messages.
const HIDDEN: &str = "…";

impl Cli {
    /// Parses the command line. Exits after printing help or a usage error.
    pub fn from_arguments() -> Self {
        let arguments: Vec<OsString> = std::env::args_os().collect();
        Self::parse_from_arguments(&arguments).unwrap_or_else(|error| error.exit())
    }

    /// Tries ever larger grammars, because building one takes longer than all else that `exec` does, and its memory
    /// stays with the process. Only help and errors need the largest.
    pub fn parse_from_arguments(arguments: &[OsString]) -> Result<Self, Error> {
        let arguments = &respell_unit_command(arguments);
        let parsed = Self::parse_with(build_small_grammar(arguments), arguments)
            .or_else(|_| Self::parse_with(Self::command(), arguments))
            .or_else(|_| Self::parse_with(group_commands(Self::command()), arguments))
            .or_else(|error| {
                let respelt = if error.use_stderr() { respell_secret(arguments) } else { None };
                respelt.and_then(|arguments| Self::parse_with(Self::command(), &arguments).ok()).ok_or(error)
            });

        parsed.map_err(|error| {
            if is_secret_version_request(&error, arguments) {
                explain_version_option()
            } else {
                hide_values(error, arguments)
            }
        })
    }

    fn parse_with(grammar: Command, arguments: &[OsString]) -> Result<Self, Error> {
        let mut grammar = ignore_empty_variables(grammar);
        let mut matches = grammar.try_get_matches_from_mut(arguments)?;
        reject_empty_arguments(&grammar, &matches)?;
        check_can_propose(&matches)?;

        Self::from_arg_matches_mut(&mut matches)
    }
}

/// Translates the four commands in the units and manifests of 0.4.0, because users run their own copies of those files.
fn respell_unit_command(arguments: &[OsString]) -> Vec<OsString> {
    let mut arguments = arguments.to_vec();
    let word = |index: usize| arguments.get(index).and_then(|word| word.to_str());

    match (word(1), word(2)) {
        (Some("control" | "edge"), _) | (Some("config"), Some("check")) => arguments.insert(1, "server".into()),
        (Some("gateway"), Some("run")) => arguments[1..3].clone_from_slice(&["server".into(), "gateway".into()]),
        _ => {}
    }
    arguments
}

/// Builds a grammar with only the commands that run on every server, and only those that `arguments` may name.
fn build_small_grammar(arguments: &[OsString]) -> Command {
    let mut grammar = Global::augment_args(Command::new("cinnabar")).subcommand_required(true);
    for (name, add_arguments) in SERVER_COMMANDS {
        if arguments.iter().any(|argument| argument == name) {
            grammar = grammar.subcommand(add_arguments(Command::new(name)));
        }
    }
    grammar
}

/// Whether the user wrote `--version 3` to select a version of a secret. clap would print the program's version.
fn is_secret_version_request(error: &Error, arguments: &[OsString]) -> bool {
    let is_number = |text: &OsString| text.to_str().is_some_and(|text| text.parse::<u64>().is_ok());
    error.kind() == ErrorKind::DisplayVersion
        && arguments.windows(2).any(|pair| pair[0] == "--version" && is_number(&pair[1]))
}

fn explain_version_option() -> Error {
    let message = "--version shows the version of cinnabar, so nothing was done. For a version of a secret: `cinnabar \
         secret rollback STORE/NAME VERSION`, `cinnabar secret destroy STORE/NAME --exact VERSION`, `cinnabar get \
         KIND/NAME VAR --exact VERSION`";
    Cli::command().error(ErrorKind::ArgumentConflict, message)
}

/// Treats empty environment variables as unset. clap would use the empty string as the option's value.
fn ignore_empty_variables(command: Command) -> Command {
    let is_empty = |option: &Arg| {
        option.get_env().is_some_and(|name| name.to_str().is_some_and(|name| runtime::variable(name).is_none()))
    };
    command
        .mut_args(|option| if is_empty(&option) { option.env(None::<&'static str>) } else { option })
        .mut_subcommands(ignore_empty_variables)
}

/// Removes any text that may be a secret's value from an error. `arguments` begin with the program's name.
fn hide_values(mut error: Error, arguments: &[OsString]) -> Error {
    let context = match error.kind() {
        ErrorKind::UnknownArgument => ContextKind::InvalidArg,
        ErrorKind::InvalidSubcommand => ContextKind::InvalidSubcommand,
        ErrorKind::InvalidValue | ErrorKind::ValueValidation => ContextKind::InvalidValue,
        _ => return error,
    };
    let Some(ContextValue::String(text)) = error.get(context).cloned() else { return error };
    drop_hidden_suggestions(&mut error);

    // Show the text only if it is recognisably a typo, a guessed command or an option name.
    let suggested = [ContextKind::SuggestedArg, ContextKind::SuggestedSubcommand, ContextKind::SuggestedValue];
    let has_similar = suggested.into_iter().any(|kind| error.get(kind).is_some());
    let is_word = !text.is_empty() && text.bytes().all(|byte| byte.is_ascii_lowercase() || byte == b'-');
    let synonym =
        if context == ContextKind::InvalidSubcommand { find_synonym(&find_command_words(&error), &text) } else { None };
    let command = find_command_words(&error);
    let guess = GUESSES.iter().find(|(parent, words, _)| {
        context == ContextKind::InvalidSubcommand && *parent == command && words.contains(&&*text)
    });

    let is_verb = context == ContextKind::InvalidSubcommand && is_word && text.len() <= VERB_LETTERS_MAX;
    // clap gives an empty text when a value is missing.
    let is_harmless = text.is_empty() || is_verb || (has_similar && is_word && context != ContextKind::InvalidArg);
    let option = if context == ContextKind::InvalidArg { parse_option_name(&text) } else { None };
    // Options such as `--value x` and `--password=x` may carry a secret value. Other unknown options are treated as
    // typos.
    let may_contain_value =
        option.is_none() || text.contains('=') || option.is_some_and(|name| VALUE_OPTIONS.contains(&name));
    let shown = if is_harmless { text.clone() } else { option.unwrap_or(HIDDEN).to_owned() };

    // Remove clap's tip "to pass 'X' as a value, use '-- X'", because X may be a secret.
    error.remove(ContextKind::Suggested);
    let mut advice = None;
    if is_verb && !has_similar && synonym.is_none() {
        advice = Some(format!("`{} --help` lists the commands", format!("cinnabar {command}").trim_end()));
    } else if !is_harmless && context != ContextKind::InvalidValue {
        // The text must stay hidden, so identify the argument by its position.
        let at = arguments.iter().position(|argument| argument.to_str() == Some(text.as_str()));
        advice = match at {
            _ if command.is_empty() && context == ContextKind::InvalidSubcommand => {
                Some("`cinnabar --help` lists the commands".to_owned())
            }
            _ if may_contain_value && TAKES_VALUE.contains(&command.as_str()) => Some(VALUE_ARGUMENT_ADVICE.to_owned()),
            Some(at) if shown == HIDDEN => Some(format!(
                "see argument {at} after `cinnabar` ({} characters, hidden in case it is a secret)",
                text.chars().count()
            )),
            _ => None,
        };
    }

    if let Some(verb) = synonym {
        error.insert(ContextKind::SuggestedSubcommand, ContextValue::Strings(vec![verb.to_owned()]));
    }
    if let Some((.., instead)) = guess {
        error.remove(ContextKind::SuggestedSubcommand);
        advice = Some((*instead).to_owned());
    }
    if let Some(advice) = advice {
        error.insert(ContextKind::Suggested, ContextValue::StyledStrs(vec![StyledStr::from(advice)]));
    }

    error.insert(context, ContextValue::String(shown));
    match (describe_number_range(&error), error.get(ContextKind::InvalidArg)) {
        (Some(wanted), Some(option)) => {
            let message = format!("invalid value '{HIDDEN}' for '{option}': {wanted}\n");
            Error::raw(error.kind(), message).with_cmd(&Cli::command())
        }
        _ => error,
    }
}

/// Describes the numbers that an option accepts, if the error is about a number. clap would show the standard library's
/// wording.
fn describe_number_range(error: &Error) -> Option<String> {
    let reason = error.source()?;
    if reason.is::<ParseIntError>() {
        return Some("expected an integer".to_owned());
    }

    let reason = reason.to_string();
    let (min, max) = reason.split_once(" is not in ")?.1.split_once("..")?;
    let upper_bound = max.strip_prefix('=').map(|max| format!(" to {max}")).unwrap_or_default();
    Some(format!("expected an integer from {min}{upper_bound}"))
}

/// Returns the command that an error is about, such as `secret create`, or `secret` for an unknown subcommand of it.
fn find_command_words(error: &Error) -> String {
    let usage = error.get(ContextKind::Usage).map(ToString::to_string).unwrap_or_default();
    let words = usage.split_whitespace().skip_while(|word| *word != "cinnabar").skip(1);
    words
        .take_while(|word| word.bytes().all(|byte| byte.is_ascii_lowercase() || byte == b'-') && !word.starts_with('-'))
        .collect::<Vec<_>>()
        .join(" ")
}

fn find_grammar(command: &str) -> Option<Command> {
    command.split_whitespace().try_fold(Cli::command(), |parent, word| parent.find_subcommand(word).cloned())
}

/// clap also suggests hidden commands for a typo.
fn drop_hidden_suggestions(error: &mut Error) {
    let Some(parent) = find_grammar(&find_command_words(error)) else { return };
    let Some(ContextValue::Strings(mut names)) = error.remove(ContextKind::SuggestedSubcommand) else { return };

    names.retain(|name| !parent.find_subcommand(name).is_some_and(Command::is_hide_set));
    if !names.is_empty() {
        error.insert(ContextKind::SuggestedSubcommand, ContextValue::Strings(names));
    }
}

/// Returns the subcommand of `command` for which `verb` is a synonym.
fn find_synonym(command: &str, verb: &str) -> Option<&'static str> {
    let found = find_grammar(command)?;
    let (_, verbs) = SYNONYMS.iter().find(|(known, _)| *known == verb)?;
    verbs.iter().copied().find(|verb| found.find_subcommand(verb).is_some())
}

/// Returns the option's name from `--name` or `--name=value`, or `None` if the text has another form.
fn parse_option_name(text: &str) -> Option<&str> {
    let name = text.split('=').next()?;
    let letters = name.strip_prefix("--").or_else(|| name.strip_prefix('-').filter(|letter| letter.len() == 1))?;
    let is_name = letters.starts_with(|c: char| c.is_ascii_lowercase())
        && letters.bytes().all(|byte| byte.is_ascii_lowercase() || byte == b'-');
    is_name.then_some(name)
}

/// Rejects `NAME=VALUE` where a name is expected. The error shows neither part, because a Base64 value may end with `=`
/// and would then look like the name.
pub(crate) fn reject_value(name: &str) -> Result<(), Failure> {
    if name.contains('=') {
        return Err(Failure::usage(format!("a name cannot contain `=`: {VALUE_ARGUMENT_ADVICE}")));
    }
    Ok(())
}

/// An argument with one of these extensions is assumed to be a file name, and is safe to show.
const FILE_EXTENSIONS: [&str; 11] =
    ["cbsnap", "cer", "crt", "env", "json", "key", "pem", "toml", "token", "txt", "vars"];

/// Reports that a file cannot be read. If neither the file nor its directory exists, the user may have typed a secret
/// instead of a path, so the error omits the path.
pub fn explain_unreadable(what: &str, path: &Path, error: &io::Error) -> Failure {
    let has_dir = path.parent().is_some_and(|dir| !dir.as_os_str().is_empty() && dir.is_dir());
    let is_file_name =
        has_dir || path.extension().is_some_and(|extension| FILE_EXTENSIONS.iter().any(|known| extension == *known));

    match error.kind() {
        io::ErrorKind::NotFound | io::ErrorKind::InvalidFilename | io::ErrorKind::NotADirectory if !is_file_name => {
            Failure::usage(format!("cannot read {what}: no such file (the name is hidden in case it is a secret)"))
        }
        _ => Failure::usage(format!("cannot read {what} from {}: {error}", path.display())),
    }
}

/// Parses the date, time or age given for `option` into milliseconds since the epoch.
pub fn parse_past_time(option: &str, text: &str) -> Result<u64, Failure> {
    display::audit::parse_past_time(text).map_err(|problem| Failure::usage(format!("{option} {problem}")))
}

#[cfg(test)]
mod tests {
    use clap::Parser;

    use super::*;

    fn rejection(arguments: &[&str]) -> String {
        let arguments: Vec<OsString> = [&["cinnabar"], arguments].concat().into_iter().map(Into::into).collect();
        Cli::parse_from_arguments(&arguments).expect_err("the arguments are rejected").render().to_string()
    }

    #[test]
    fn usage_errors_never_echo_possible_secret_values() {
        for arguments in [
            &["secret", "create", "default/K", "s3cret"][..],
            &["secret", "create", "default/K", "--value", "s3cret"],
            &["secret", "create", "default/K", "--value=s3cret"],
            &["secret", "set", "default/K", "-----BEGIN s3cret-----"],
            &["secret", "s3cret"],
            &["login", "s3cret"],
            &["login", "--s3cret"],
        ] {
            let message = rejection(arguments);
            assert!(!message.contains("s3cret") && message.contains("read from stdin"), "{arguments:?}: {message}");
        }

        for arguments in [
            &["secret", "set", "default/K", "--cas", "s3cret"][..],
            &["secret", "rollback", "default/K", "s3cret"],
            &["secret", "list", "default", "--format", "s3cret"],
            &["secret", "list", "default", "--timeout", "s3cret"],
            &["secret", "list", "default", "--timeout", "7s3cret"],
            &["dev", "--edges", "s3cret"],
            &["xyzzy-s3cret-xyzzy-12345"],
        ] {
            let message = rejection(arguments);
            assert!(!message.contains("s3cret") && !message.contains("cret"), "{arguments:?}: {message}");
        }

        for name in ["GREETING=s3cret", "default/GREETING=s3cret", "s3cret="] {
            let message = reject_value(name).unwrap_err().to_string();
            assert!(message.contains("read from stdin") && !message.contains("s3cret"), "{message}");
        }
    }

    #[test]
    fn small_grammar_parses_like_the_whole() {
        let split = |line: &str| Vec::from_iter(["cinnabar"].into_iter().chain(line.split(' ')).map(OsString::from));

        for line in [
            "exec shop -- npm start --help",
            "-a get exec shop --on-change restart --timeout 3s -- render edge",
            "get worker/web KEY --raw --format json",
            "-q get --watch shop KEY",
            "render files.toml",
            "server edge --config edge.toml",
        ] {
            let arguments = split(line);
            let small = Cli::parse_with(build_small_grammar(&arguments), &arguments).unwrap();
            let whole = Cli::parse_with(Cli::command(), &arguments).unwrap();
            assert_eq!(format!("{small:?}"), format!("{whole:?}"), "{line}");
        }

        for line in ["context exec get", "node token create edge", "-a exec secret list default"] {
            let arguments = split(line);
            let parsed = Cli::parse_from_arguments(&arguments).unwrap();
            assert_eq!(format!("{parsed:?}"), format!("{:?}", Cli::parse_from(&arguments)), "{line}");
        }
    }

    #[test]
    fn commands_in_the_units_of_0_4_0_run_the_servers() {
        let parse = |line: String| {
            let arguments = Vec::from_iter(line.split(' ').map(OsString::from));
            format!("{:?}", Cli::parse_from_arguments(&arguments).unwrap())
        };

        for (released, current, options) in [
            ("control", "control", "--config control.toml"),
            ("edge", "edge", "--config edge.toml"),
            ("gateway run", "gateway", "--config gateway.toml"),
            ("config check", "config check", "--role edge edge.toml"),
        ] {
            let expected = parse(format!("cinnabar server {current} {options}"));
            assert_eq!(parse(format!("cinnabar {released} {options}")), expected);
        }
    }

    #[test]
    fn errors_show_misspelt_options_and_commands() {
        assert!(rejection(&["secret", "creat"]).contains("'creat'"), "{}", rejection(&["secret", "creat"]));
        assert!(rejection(&["secret", "create", "default/K", "--comments", "x"]).contains("'--comments'"));
        assert!(rejection(&["secret", "list", "default", "--format", "jsn"]).contains("'jsn'"));
        assert!(
            rejection(&["secret", "get", "default/K"]).contains("as a consumer"),
            "{}",
            rejection(&["secret", "get", "default/K"])
        );

        let unknown = rejection(&["secret", "list", "default", "--frobnicate"]);
        assert!(unknown.contains("'--frobnicate'") && !unknown.contains("read from stdin"), "{unknown}");

        let synonym = rejection(&["secret", "rm", "default/K"]);
        assert!(synonym.contains("'delete'") && !synonym.contains("read from stdin"), "{synonym}");
    }

    #[test]
    fn typo_suggests_only_visible_commands() {
        let message = rejection(&["secrets"]);
        assert!(message.contains("'secret'") && !message.contains("secrets-store"), "{message}");
    }

    #[test]
    fn invalid_number_error_shows_accepted_range() {
        for (arguments, wanted) in [
            (
                &["secret", "set", "default/K", "--generate", "8"][..],
                "for '--generate <LENGTH>': expected an integer from 16 to 4096",
            ),
            (&["secret", "destroy", "default/K", "--exact", "latest"], "for '--exact <VERSION>': expected an integer"),
        ] {
            assert!(rejection(arguments).contains(wanted), "{}", rejection(arguments));
        }
    }

    #[test]
    fn extra_argument_is_identified_by_position() {
        let message = rejection(&["secret", "undelete", "default/A", "default/s3cret"]);
        assert!(
            message.contains("see argument 4 after")
                && !message.contains("s3cret")
                && !message.contains("read from stdin"),
            "{message}"
        );
    }

    #[test]
    fn version_flag_with_number_is_usage_error() {
        for arguments in [
            &["secret", "destroy", "default/K", "--version", "1", "--yes"][..],
            &["get", "worker/web", "K", "--version", "2"],
        ] {
            assert!(rejection(arguments).contains("nothing was done"), "{arguments:?}");
        }

        assert_eq!(
            rejection(&["secret", "destroy", "--version"]),
            format!("cinnabar-secret-destroy {}\n", env!("CARGO_PKG_VERSION"))
        );
    }

    #[test]
    fn comment_and_value_arguments_may_begin_with_a_dash() {
        for arguments in [
            &["secret", "create", "default/K", "--comment", "- first"][..],
            &["secret", "set", "default/K", "--comment", "--"],
            &["secret", "edit", "default/K", "--comment", "-x"],
            &["secrets-store", "secret", "create", "default", "--name", "K", "--value", "-----BEGIN"],
            &["secrets-store", "secret", "create", "default", "--name", "K", "--comment", "-c"],
        ] {
            assert!(Cli::try_parse_from([&["cinnabar"], arguments].concat()).is_ok(), "{arguments:?}");
        }
    }

    #[test]
    fn commonly_guessed_commands_get_a_hint() {
        for (guess, hint) in [
            ("run -- npm start", "cinnabar exec"),
            ("setup", "cinnabar init"),
            ("backup", "save"),
            ("backup create", "backup save"),
            ("xyzzy", "lists the commands"),
            ("key list", "'list'"),
            ("secret fetch", "cinnabar secret --help"),
            ("secret download", "app export"),
            ("store rename", "cinnabar app rename"),
        ] {
            let error = rejection(&guess.split(' ').collect::<Vec<_>>());
            assert!(
                error.contains(hint) && !error.contains("shell history") && !error.contains("similar"),
                "{guess}: {error}"
            );
        }
    }

    #[test]
    fn hints_for_guessed_commands_name_real_commands() {
        for (parent, guesses, hint) in GUESSES {
            for guess in *guesses {
                assert!(
                    rejection(&parent.split_whitespace().chain([*guess]).collect::<Vec<_>>()).contains(hint),
                    "{guess}"
                );
            }

            for command in hint.split('`').skip(1).step_by(2) {
                assert_ne!(
                    Cli::try_parse_from(command.split(' ')).err().map(|error| error.kind()),
                    Some(ErrorKind::InvalidSubcommand),
                    "{command}"
                );
            }
        }
    }
}
