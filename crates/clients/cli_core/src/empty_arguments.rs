//! Rejects empty arguments.
//!
//! An empty argument is nearly always an unset shell variable, as in `--store "$STORE"`. The API reads an empty field
//! as "no restriction", so passing it on would widen a role, a filter or a deletion. The check covers every argument,
//! including future ones, unless it is listed here.

use clap::{ArgMatches, Command, Error, error::ErrorKind, parser::ValueSource};

/// The options for which an empty string has a meaning, or is harmless.
const MAY_BE_EMPTY: [&str; 9] =
    ["comment", "cursor", "identifying-claim", "message", "plain", "propose", "reason", "redirect-uri", "search"];

pub(crate) fn reject_empty_arguments(command: &Command, matches: &ArgMatches) -> Result<(), Error> {
    for argument in command.get_arguments() {
        let id = argument.get_id().as_str();
        let Ok(Some(mut values)) = matches.try_get_raw(id) else { continue };

        let is_for_another_program = argument.is_last_set() || argument.is_trailing_var_arg_set();
        let may_be_empty = argument.get_long().is_some_and(|name| MAY_BE_EMPTY.contains(&name));
        if is_for_another_program || may_be_empty || matches.value_source(id) != Some(ValueSource::CommandLine) {
            continue;
        }

        if values.any(|value| value.as_encoded_bytes().trim_ascii().is_empty()) {
            let name = argument.get_long().map_or_else(|| id.to_uppercase(), |long| format!("--{long}"));
            let message = format!("{name} is empty, so nothing was done. Is a shell variable unset?\n");
            return Err(Error::raw(ErrorKind::InvalidValue, message));
        }
    }

    if let Some((name, matches)) = matches.subcommand()
        && let Some(subcommand) = command.find_subcommand(name)
    {
        return reject_empty_arguments(subcommand, matches);
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use crate::Cli;

    /// Parses a command line in which `''` is an empty argument.
    fn parse(line: &str) -> Result<Cli, String> {
        let words = ["cinnabar"].into_iter().chain(line.split(' '));
        let arguments: Vec<_> = words.map(|word| word.replace("''", "").into()).collect();
        Cli::parse_from_arguments(&arguments).map_err(|error| error.to_string())
    }

    #[test]
    fn empty_arguments_are_usage_errors() {
        for line in [
            "-a '' role grant ana admin",
            "role grant ana admin --account=",
            "-c '' store delete prod",
            "token create --member ana --reach ''",
            "store create payments --domain ''",
            "node token create edge --name ''",
            "audit export --store ''",
            "secret list ''",
            "exec shop --only '' -- true",
        ] {
            let error = parse(line).unwrap_err();
            assert!(error.contains("is empty"), "{line}: {error}");
        }
    }

    #[test]
    fn zero_is_a_usage_error_where_the_api_would_read_it_as_unset() {
        for line in [
            "token create --member ana --expires-in 0s",
            "token create --member ana --expires-in 5us",
            "token roll ci --expires-in 0s",
            "consumer token create shop --expires-in 0s",
            "consumer token roll shop ID --expires-in 0s",
            "consumer grant create shop ana --expires-in 0s",
            "node token create edge --expires-in 0s",
            "node token create edge --uses 0",
            "audit list --limit 0",
        ] {
            let error = parse(line).unwrap_err();
            assert!(error.contains("invalid value"), "{line}: {error}");
        }
    }

    #[test]
    fn comments_and_arguments_of_other_programs_may_be_empty() {
        for line in ["secret edit shop/DB --comment ''", "exec shop -- echo ''", "context exec -- echo ''"] {
            parse(line).unwrap();
        }
    }
}
