//! Templates for the CLI command below a form. `assets/script.js` expands them from the form's fields as the user
//! types.
//!
//! | syntax | expands to |
//! |---|---|
//! | `{name}` | the field's value, quoted for a shell, or `NAME` if it is empty |
//! | `[ --scope {scopes}]` | the group, once per value |
//! | `{expires\|never}` | a default for an empty field |
//! | `{source=file}` | nothing, but its group appears only if the field has this value |
//! | `{claims:lines}` | the result of one of the script's `FILTERS` |
//!
//! A group is omitted if its field is empty, on another tab, or unchanged (`scopes` equals the field `old_scopes`).
//!
//! Free text never goes into a template, only into a field. The script never expands a secret's value.

use crate::request::quote;

/// The command template for the inputs that `value_fields` renders. A value that the user types has no option, because
/// the CLI reads it from stdin.
pub(crate) const VALUE: &str = "[ --file {file|FILE}][ --generate {length}]";
/// The command template for the inputs that `scope_fields` renders.
pub(crate) const SCOPES: &str = "[ --scope {scopes|none}]";
pub(crate) const COMMENT: &str = "[ --comment {comment}]";
/// The `@ACCOUNT/PLACE` suffix of a role argument, filled from `role_fields`.
pub(crate) const ROLE_TARGET: &str = "[@{account}][/{store}][/project={project}][/environment={environment}]";
pub(crate) const ACCOUNT: &str = " --account {account_name}";

/// Expands a template without its optional groups, for browsers that run no script.
pub(crate) fn expand_required(template: &str, hidden: &[(&str, String)]) -> String {
    let required: String = template.split(['[', ']']).step_by(2).collect();
    let expand = |placeholder: &str| {
        let name = placeholder.split([':', '|']).next().unwrap_or_default();
        hidden.iter().find(|(known, _)| *known == name).map_or_else(|| name.to_uppercase(), |(_, value)| quote(value))
    };

    required
        .split(['{', '}'])
        .enumerate()
        .map(|(index, part)| if index % 2 == 0 { part.to_owned() } else { expand(part) })
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn expand_required_omits_optional_groups() {
        let template = format!("create web/{{name}}{VALUE}{ACCOUNT}");
        assert_eq!(
            expand_required(&template, &[("account_name", "a [{b}]".into())]),
            "create web/NAME --account 'a [{b}]'"
        );
    }
}
