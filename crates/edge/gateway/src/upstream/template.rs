//! The headers that the gateway sets, such as `authorization = "Bearer {key}"`, and the secrets that they need.

use std::collections::BTreeMap;

use hyper::{
    HeaderMap,
    header::{HeaderName, HeaderValue, InvalidHeaderValue},
};
use runtime::config::InvalidSetting;
use types::SecretName;

use crate::{
    key::Key,
    request::{is_transport_header, normalize_name},
};

/// This placeholder stands for the secret `GATEWAY_UPSTREAM_ALIAS`.
const KEY: &str = "key";
const DEFAULT_ALIAS: &str = "default";

pub(crate) struct HeaderRule {
    templates: Vec<(HeaderName, Vec<Part>)>,
    /// For each alias, the secrets that the placeholders stand for.
    secrets: BTreeMap<String, Vec<SecretName>>,
}

enum Part {
    Text(String),
    /// A placeholder for a secret. The number is the secret's index in the list that `HeaderRule::list_secrets`
    /// returns.
    Secret(usize),
}

impl HeaderRule {
    /// Parses the header templates. `prefix` is the `GATEWAY_UPSTREAM` part of the secret name that `{key}` expands to.
    pub(super) fn new(
        headers: &BTreeMap<String, String>,
        prefix: &str,
        aliases: &[String],
    ) -> Result<Self, InvalidSetting> {
        let mut templates = Vec::new();
        let mut placeholders = Vec::new();
        for (name, template) in headers {
            let header = name.parse().ok().filter(|header| !is_transport_header(header));
            let header =
                header.ok_or_else(|| ("upstream.headers", format!("{name:?} is not a header that a rule may set")))?;

            // The error omits the template, because someone may have put a key into it.
            let invalid = || {
                (
                    "upstream.headers",
                    format!("{name} must be one line of text, with braces only around the name of a secret"),
                )
            };
            templates.push((header, parse_template(template, &mut placeholders).ok_or_else(invalid)?));
        }

        if !aliases.is_empty() && !placeholders.iter().any(|name| name.as_str() == KEY) {
            return Err(("upstream.aliases", "this has no effect, because no header has {key}".into()));
        }

        // Resolve the placeholders to secret names, once per alias.
        let mut secrets = BTreeMap::new();
        for alias in [DEFAULT_ALIAS].into_iter().chain(aliases.iter().map(String::as_str)) {
            let key = format!("{prefix}_{alias}");
            let names =
                placeholders.iter().map(|name| if name.as_str() == KEY { key.parse() } else { Ok(name.clone()) });
            let invalid = |error| {
                (
                    if alias == DEFAULT_ALIAS { "name" } else { "upstream.aliases" },
                    format!("{key} is not a valid name: {error}"),
                )
            };
            secrets.insert(alias.to_owned(), names.collect::<Result<_, _>>().map_err(invalid)?);
        }

        Ok(Self { templates, secrets })
    }

    /// Returns the secrets that the headers need for an alias, or `None` if the alias is not configured.
    pub(crate) fn list_secrets(&self, alias: Option<&HeaderValue>) -> Option<&[SecretName]> {
        let alias = match alias {
            Some(alias) => alias.to_str().ok()?,
            None => DEFAULT_ALIAS,
        };
        self.secrets.get(alias).map(Vec::as_slice)
    }

    /// Sets the headers, in place of any that the caller sent. `keys` are the values of [`HeaderRule::list_secrets`],
    /// in that order.
    pub(crate) fn set_headers(&self, keys: &[Key], headers: &mut HeaderMap) -> Result<(), InvalidHeaderValue> {
        let is_templated = |sent: &&HeaderName| {
            self.templates.iter().any(|(name, _)| normalize_name(name.as_str()) == normalize_name(sent.as_str()))
        };
        let forged: Vec<HeaderName> = headers.keys().filter(is_templated).cloned().collect();
        for name in forged {
            headers.remove(name);
        }

        for (name, parts) in &self.templates {
            let mut text = Vec::new();
            for part in parts {
                text.extend_from_slice(match part {
                    Part::Text(text) => text.as_bytes(),
                    Part::Secret(index) => keys[*index].expose(),
                });
            }

            let mut value = HeaderValue::try_from(text)?;
            value.set_sensitive(true);
            headers.insert(name, value);
        }
        Ok(())
    }
}

/// Splits a header template into text and placeholders, and adds the placeholder names to `placeholders`.
fn parse_template(template: &str, placeholders: &mut Vec<SecretName>) -> Option<Vec<Part>> {
    HeaderValue::from_str(template).ok()?;
    let literal = |text: &str| (!text.contains('}')).then(|| Part::Text(text.to_owned()));

    let mut pieces = template.split('{');
    let mut parts = vec![literal(pieces.next()?)?];
    for piece in pieces {
        let (name, text) = piece.split_once('}')?;
        parts.extend([Part::Secret(placeholders.len()), literal(text)?]);
        placeholders.push(name.parse().ok()?);
    }
    Some(parts)
}
