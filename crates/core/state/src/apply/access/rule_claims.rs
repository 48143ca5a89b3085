//! Rejects rules that an outsider could match. Every rule needs the exact value of a claim that callers cannot choose.

use types::IssuerName;

use crate::{
    Feature, List, Reason,
    apply::{Verdict, View, reject},
    limits::{CLAIM_BYTES_MAX, CLAIMS_MAX},
    record::{Claims, IssuerSettings, Preset, claim_display_name},
};

pub(crate) fn check(view: &View<'_>, issuer: &IssuerName, settings: &IssuerSettings, claims: &Claims) -> Verdict<()> {
    let has_options = view.supports(Feature::IssuerOptions)?;
    let fits = |text: &str| (1..=CLAIM_BYTES_MAX).contains(&text.len()) && !text.contains('*');
    let is_valid = |(name, value): (&String, &String)| {
        let literal = if has_options { value.strip_suffix('*').unwrap_or(value) } else { value.as_str() };
        fits(name) && fits(literal)
    };
    if claims.len() > CLAIMS_MAX || !claims.iter().all(is_valid) {
        return reject(Reason::ClaimsMalformed { max: CLAIMS_MAX, max_bytes: CLAIM_BYTES_MAX });
    }

    // Collect the claims that identify a caller of this issuer.
    let mut needed = settings.preset.identifying_claims().to_vec();
    let declared = view.state.issuer_options(issuer)?.identifying_claims;
    if settings.preset == Preset::Generic && !declared.is_empty() {
        needed = declared.iter().map(String::as_str).collect();
    } else if settings.preset == Preset::Generic {
        if let Some(preset) = find_missing_preset(claims)
            && has_options
            && settings.client_id.is_none()
        {
            return reject(Reason::RuleNeedsPreset { preset: preset.name() });
        }

        needed.extend(
            claims
                .keys()
                .map(String::as_str)
                .filter(|pointer| has_exact(claims, pointer) && is_groups_claim(pointer, has_options)),
        );
        if has_options && has_exact(claims, "/tid") {
            needed.push("/oid");
        }
        if has_options && settings.client_id.is_some() {
            needed.push("/hd");
        }
    }

    // The rule must require an exact value for at least one identifying claim.
    let mut present = needed.iter().filter(|pointer| has_exact(claims, pointer)).peekable();
    if present.peek().is_none() {
        return reject(Reason::RuleTooWide { claims: list_names(&needed) });
    }

    let relies_on_email = claims.contains_key("/email") && present.all(|pointer| ["/email", "/hd"].contains(pointer));
    if relies_on_email && claims.get("/email_verified").is_none_or(|value| value != "true") {
        return reject(Reason::EmailNotVerified);
    }
    Ok(())
}

/// Before an issuer switches to `preset`, checks that each of its rules has a claim that identifies callers under that
/// preset.
pub(crate) fn check_existing(view: &View<'_>, issuer: &IssuerName, preset: Preset) -> Verdict<()> {
    for (rule, record) in view.state.rules_of(issuer)? {
        if !has_id_of(&record.claims, preset) {
            return reject(Reason::RuleLacksPresetClaim { rule, claims: list_names(preset.identifying_claims()) });
        }
    }
    Ok(())
}

fn list_names(pointers: &[&str]) -> List {
    List::new(pointers.iter().map(|pointer| claim_display_name(pointer)))
}

fn has_exact(claims: &Claims, pointer: &str) -> bool {
    claims.get(pointer).is_some_and(|value| !value.ends_with('*'))
}

fn has_id_of(claims: &Claims, preset: Preset) -> bool {
    preset.identifying_claims().iter().any(|pointer| has_exact(claims, pointer))
}

/// Returns the GitHub or GitLab preset if the claims look like a rule for a self-managed instance. Such a rule has
/// either a subject like `repo:…` but no id claim, or one of the preset's id claims but no subject.
fn find_missing_preset(claims: &Claims) -> Option<Preset> {
    let is_match = |&(preset, prefix): &(Preset, &str)| match claims.get("/sub") {
        Some(subject) => subject.starts_with(prefix) && !has_id_of(claims, preset),
        None => has_id_of(claims, preset) && !claims.keys().any(|pointer| is_groups_claim(pointer, true)),
    };
    [(Preset::Github, "repo:"), (Preset::Gitlab, "project_path:")].into_iter().find(is_match).map(|(preset, _)| preset)
}

/// Whether a claim lists a person's groups or roles. Providers use many names for that claim, such as `cognito:groups`
/// and `/realm_access/roles`.
pub(crate) fn is_groups_claim(pointer: &str, knows_variants: bool) -> bool {
    let path = pointer.replace("~1", "/");
    let last = path.rsplit(['/', ':']).next().unwrap_or_default().to_ascii_lowercase();
    path.split(|character: char| !character.is_ascii_alphanumeric()).any(|word| matches!(word, "groups" | "roles"))
        || knows_variants && ["group", "groups", "role", "roles", "memberof"].contains(&last.as_str())
}
