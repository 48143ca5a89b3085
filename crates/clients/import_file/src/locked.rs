//! Recognises texts that another tool still has to decrypt or look up, such as `ENC[AES256_GCM,…]` and
//! `op://prod/db/password`.
//!
//! If such a file were imported, every service would get the ciphertext or the reference as its password. Only a tool's
//! prefix at the start of a value or file counts, so false positives are rare.

use types::join_first;

use crate::Entry;

/// A tool that encrypts secrets or replaces them with references.
struct Tool {
    /// The prefixes that identify the tool's values or files.
    prefixes: &'static [&'static str],
    /// A description for messages, such as "encrypted by ejson". It follows "the value is".
    state: &'static str,
    /// This command prints the file with the real values.
    unlock: Option<&'static str>,
}

const fn tool(prefixes: &'static [&'static str], state: &'static str, unlock: Option<&'static str>) -> Tool {
    Tool { prefixes, state, unlock }
}

const TOOLS: &[Tool] = &[
    tool(&["ENC[AES256_GCM,"], "encrypted by sops", Some("sops decrypt FILE")),
    // The ciphertext begins with a public key, whose first byte is `B` in Base64.
    tool(&["encrypted:B"], "encrypted by dotenvx", Some("dotenvx get -f FILE")),
    tool(&["EJ[1:"], "encrypted by ejson", Some("ejson decrypt FILE")),
    tool(&["ENC[PKCS7,", "ENC[GPG,"], "encrypted by eyaml", Some("eyaml decrypt --file FILE")),
    tool(&["$ANSIBLE_VAULT;"], "encrypted by Ansible Vault", Some("ansible-vault view FILE")),
    tool(
        &["age-encryption.org/v1", "-----BEGIN AGE ENCRYPTED FILE-----"],
        "encrypted by age",
        Some("age --decrypt -i KEY FILE"),
    ),
    tool(&["-----BEGIN PGP MESSAGE-----"], "encrypted by GnuPG", Some("gpg --decrypt FILE")),
    tool(&["\0GITCRYPT\0"], "encrypted by git-crypt", None),
    tool(&["Salted__", "U2FsdGVkX1"], "encrypted by `openssl enc`", None),
    tool(&["ENC(", "{cipher}"], "encrypted for Spring", None),
    tool(&["op://", "{{ op://", "{{op://"], "a reference to 1Password", Some("op inject --in-file FILE")),
    tool(&["vault:v1:", "vault:v2:", "vault:secret/", "vault:kv/"], "encrypted by Vault, or a reference to it", None),
    tool(
        &["ref+vault://", "ref+aws", "ref+gcp", "ref+azure", "ref+sops://", "ref+op://"],
        "a reference for vals",
        None,
    ),
    tool(&["{{resolve:"], "a reference to an AWS secret", None),
    tool(&["@Microsoft.KeyVault("], "a reference to Azure Key Vault", None),
    tool(&["sm://", "berglas://"], "a reference to a Google Cloud secret", None),
    tool(&["keeper://"], "a reference to Keeper", None),
];

/// A message names at most this many secrets.
const NAMES_SHOWN: usize = 5;

/// Returns the tool whose prefix starts the value or file.
fn find_tool(text: &[u8]) -> Option<&'static Tool> {
    // Skip leading whitespace and quotes, because values from a `docker run` file keep their quotes.
    let start = text.iter().position(|byte| !b" \t\r\n\"'".contains(byte))?;
    TOOLS.iter().find(|tool| tool.prefixes.iter().any(|prefix| text[start..].starts_with(prefix.as_bytes())))
}

/// Warns of a value that was copied from a masked field, as a whole or in part: `postgres://app:••••@db`,
/// `sk-****abcd`.
pub fn describe_mask(value: &[u8]) -> Option<String> {
    const BULLETS: [char; 6] = ['•', '●', '∙', '·', '▪', '∗'];
    let text = std::str::from_utf8(value).ok()?.trim();
    let has_run = |masks: &[char], length| {
        text.split(|c| !masks.contains(&c)).any(|run| run.chars().count() >= length || !run.is_empty() && run == text)
    };

    // Count asterisks only in single-line values, because multi-line files often have rows of them in comments.
    let is_masked = has_run(&BULLETS, 3) || !text.contains('\n') && text.len() > 2 && has_run(&['*'], 4);
    is_masked.then(|| {
        "the value has a run of mask characters (bullets or asterisks), as if copied from a masked field".to_owned()
    })
}

/// Warns of a value that is a ciphertext or a reference.
pub fn describe_locked(value: &[u8]) -> Option<String> {
    find_tool(value).map(|tool| format!("the value still appears to be {}", tool.state))
}

impl Tool {
    fn advice(&self) -> String {
        match self.unlock {
            Some(command) => format!("Import the real values: `{command} | cinnabar secret import STORE -`"),
            None => {
                "Export the real values with that tool and pipe them to `cinnabar secret import STORE -`".to_owned()
            }
        }
    }
}

/// Lists the secrets that are still encrypted or references, with advice. Returns `None` if there are none.
pub fn explain_locked_values(entries: &[Entry]) -> Option<String> {
    let tool = entries.iter().find_map(|entry| find_tool(&entry.value))?;
    let is_of_tool = |entry: &&Entry| find_tool(&entry.value).is_some_and(|found| found.state == tool.state);
    let names: Vec<_> = entries.iter().filter(is_of_tool).map(|entry| entry.name.clone()).collect();
    Some(format!("the value of {} is still {}. {}", join_first(&names, NAMES_SHOWN), tool.state, tool.advice()))
}

/// Returns an explanation if a file that failed to parse appears to be encrypted, or to contain encrypted values or
/// references.
pub fn explain_locked_file(bytes: &[u8]) -> Option<String> {
    let values = bytes.split(|byte| *byte == b'\n').flat_map(|line| {
        let separators = line.iter().enumerate().filter(|(_, byte)| b"=:".contains(byte));
        separators.map(move |(index, _)| &line[index + 1..])
    });
    let tool = std::iter::once(bytes).chain(values).find_map(find_tool)?;
    Some(format!("Its content still appears to be {}. {}", tool.state, tool.advice()))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{ReadOptions, parse};

    const SOPS: &str = "ENC[AES256_GCM,data:c2VjcmV0,iv:BBBB=,tag:CCCC==,type:str]";

    fn find_rejection(file: &str) -> Option<String> {
        match parse(file.as_bytes(), ReadOptions::default()) {
            Ok(entries) => explain_locked_values(&entries),
            Err(_) => explain_locked_file(file.as_bytes()),
        }
    }

    #[test]
    fn encrypted_values_are_rejected_without_being_shown() {
        for (file, advice) in [
            (format!("PORT_unencrypted=80\nDB={SOPS}\nsops_version=3.13.1\n"), "sops decrypt"),
            (format!(r#"{{"DB": "{SOPS}", "sops": {{"mac": "{SOPS}", "version": "3.13.1"}}}}"#), "sops decrypt"),
            (format!("db:\n    password: {SOPS}\n"), "sops decrypt"),
            ("DB=\"op://prod/c2VjcmV0/password\"\n".to_owned(), "op inject"),
            ("DOTENV_PUBLIC_KEY=\"03ab\"\nDB=\"encrypted:BEc2VjcmV0\"\n".to_owned(), "dotenvx get"),
            ("$ANSIBLE_VAULT;1.1;AES256\n6231\n".to_owned(), "ansible-vault view"),
            ("-----BEGIN AGE ENCRYPTED FILE-----\nc2VjcmV0\n".to_owned(), "age --decrypt"),
            ("\0GITCRYPT\0c2VjcmV0".to_owned(), "git-crypt"),
        ] {
            let rejection = find_rejection(&file).unwrap_or_else(|| panic!("accepted: {file}"));
            assert!(rejection.contains(advice) && !rejection.contains("c2VjcmV0"), "{rejection}");
        }
    }

    #[test]
    fn value_masked_with_bullets_or_asterisks_is_detected() {
        for value in ["••", "••••••\n••••", "postgres://app:•••••••@db/shop", "●●●●1234", "sk-****abcd\n", "***"]
        {
            assert!(describe_mask(value.as_bytes()).is_some(), "{value}");
        }
        for value in ["", "*", "* * * * *", "a**b•c", "• one\n• two", "/******/\nkey = 1"] {
            assert_eq!(describe_mask(value.as_bytes()), None, "{value}");
        }
    }

    #[test]
    fn encryption_prefix_in_middle_of_value_is_ignored() {
        assert_eq!(
            find_rejection("# was op://prod/db\nURL=https://shop://x\nNOTE='see op://prod/db'\nMODE=encrypted:yes\n"),
            None
        );
    }
}
