//! Formats issuers and their rules.

use wire::v1::{self, rule::Gives};

use crate::{format_consumer, format_duration};

/// The names of the issuer presets. A preset decides which JWT claims identify the caller.
pub const PRESETS: [&str; 4] = ["github", "gitlab", "kubernetes", "generic"];

/// Parses `NAME=VALUE`. The value may contain `=`.
pub fn read_claim(text: &str) -> Result<v1::Claim, &'static str> {
    let (name, value) = text.split_once('=').ok_or("specify the claim as NAME=VALUE, such as ref=refs/heads/main")?;
    Ok(v1::Claim { name: name.trim().to_owned(), value: value.trim().to_owned() })
}

pub fn format_claims(claims: &[v1::Claim]) -> Vec<String> {
    claims.iter().map(|claim| format!("{}={}", claim.name, claim.value)).collect()
}

/// Formats a rule's name as the CLI accepts it: `ISSUER/NAME`.
pub fn name_rule(rule: &v1::Rule) -> String {
    format!("{}/{}", rule.issuer, rule.name)
}

/// Describes the access that a matching token is granted, such as `member deploy for 15m`.
pub fn describe_result(rule: &v1::Rule) -> String {
    let account_suffix = |account: &str| if account.is_empty() { String::new() } else { format!(" of {account}") };
    match &rule.gives {
        Some(Gives::Login(login)) => {
            let member = login.member.clone().unwrap_or_default();
            format!(
                "member {}{} for {}",
                member.name,
                account_suffix(&member.account),
                format_duration(login.lifetime_ms)
            )
        }
        Some(Gives::Consumer(consumer)) => {
            format!("{}{}", format_consumer(consumer.kind, &consumer.name), account_suffix(&consumer.account))
        }
        Some(Gives::Admission(admission)) => match [&admission.environments[..], &admission.domains].concat() {
            held if held.is_empty() => "an edge".to_owned(),
            held => format!("an edge with {}", held.join(",")),
        },
        None => "unknown (not supported by this version)".to_owned(),
    }
}

/// Describes how many keys an issuer has, and whether they are fetched or configured.
pub fn describe_keys(issuer: &v1::Issuer) -> String {
    format!("{}, {}", issuer.key_ids.len(), if issuer.fetches_keys { "fetched" } else { "given" })
}
