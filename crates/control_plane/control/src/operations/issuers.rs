//! OIDC issuers. Only cluster administrators manage them, because control nodes fetch their URLs.

mod rules;

use std::sync::Arc;

use oidc::Purpose;
use state::{
    CommandBody, CommandKind, IssuerEdit, Modifier, NewUrls, Right, State,
    record::{IssuerKeys, IssuerRecord, IssuerSettings, Preset, claim_display_name},
};
use types::IssuerName;
use wire::{parse, parse::FieldError, v1};

pub(crate) use self::rules::{CREATE_RULE, DELETE_RULE, LIST_RULES, TEST, plan_create_rule, plan_delete_rule};
use crate::{
    cluster::issuers::provider,
    core::Core,
    error::ApiError,
    keys::client_secrets,
    operations::{
        nodes,
        operation::{KeyUse, Need, Operation},
        write,
    },
    request::call::Call,
};

/// The maximum size of an issuer's CA certificates. Together with the limits below, it ensures that an issuer fits into
/// one record.
const CA_BYTES_MAX: usize = 16 << 10;
const WORD_BYTES_MAX: usize = 255;
const SCOPES_MAX: usize = 16;
const URLS_MAX: usize = 4;

fn show_issuer(state: &State, name: &IssuerName, record: IssuerRecord) -> Result<v1::Issuer, ApiError> {
    let IssuerRecord { settings, published, modified } = record;
    let options = state.issuer_options(name)?;
    Ok(v1::Issuer {
        name: name.to_string(),
        has_client_secret: options.client_secret.is_some(),
        all_rules: options.all_rules,
        userinfo: options.userinfo,
        redirect_uri: options.redirect_uri,
        identifying_claims: options
            .identifying_claims
            .iter()
            .map(|pointer| claim_display_name(pointer).to_owned())
            .collect(),
        url: settings.url,
        other_urls: state.other_urls(name)?.unwrap_or_default().urls,
        preset: settings.preset.name().to_owned(),
        client_id: settings.client_id.unwrap_or_default(),
        scopes: settings.scopes,
        fetches_keys: settings.fetches_keys,
        key_ids: published.keys.into_iter().map(|key| key.id).collect(),
        modified_ms: modified.get(),
        rules: u32::try_from(state.rules_of(name)?.len()).unwrap_or(u32::MAX),
    })
}

fn find_public_service(url: &str) -> Option<Preset> {
    Preset::ALL.into_iter().find(|preset| {
        let rest = preset.public_url().and_then(|public| url.strip_prefix(public));
        rest.is_some_and(|rest| rest.is_empty() || rest.starts_with('/'))
    })
}

/// Chooses the issuer's preset. The URL of a public service, such as GitHub Actions, always implies that service's
/// preset, because `generic` would let rules match on names instead of ids.
fn parse_preset(message: &v1::CreateIssuerRequest) -> Result<Preset, FieldError> {
    let implied = if message.client_id.is_empty() { find_public_service(&message.url) } else { Some(Preset::Generic) };

    if message.preset.is_empty() {
        return Ok(implied.unwrap_or(Preset::Generic));
    }
    match (Preset::ALL.into_iter().find(|preset| preset.name() == message.preset), implied) {
        (None, _) => Err(FieldError::new("preset", "must be github, gitlab, kubernetes or generic")),
        (Some(named), Some(implied)) if named != implied => {
            Err(FieldError::new("preset", format_args!("must be {} with this URL and client id", implied.name())))
        }
        (Some(named), _) => Ok(named),
    }
}

fn parse_settings(message: &v1::CreateIssuerRequest) -> Result<IssuerSettings, FieldError> {
    let non_empty = |text: &String| Some(text.clone()).filter(|text| !text.is_empty());
    let is_word =
        |text: &String| (1..=WORD_BYTES_MAX).contains(&text.len()) && text.bytes().all(|byte| byte.is_ascii_graphic());

    let preset = parse_preset(message)?;
    let url = non_empty(&message.url)
        .or_else(|| preset.public_url().map(str::to_owned))
        .ok_or_else(|| FieldError::missing("url"))?;
    oidc::check_url("it", &url).map_err(|error| FieldError::malformed("url", error))?;

    let fetches_keys = message.keys_json.is_empty();
    let client_id = non_empty(&message.client_id);
    let ca_pem = non_empty(&message.ca_pem);
    if !client_id.as_ref().is_none_or(is_word) {
        return Err(FieldError::new(
            "client_id",
            format_args!("must have at most {WORD_BYTES_MAX} characters, and no spaces"),
        ));
    }
    if message.scopes.len() > SCOPES_MAX
        || !message.scopes.iter().all(is_word)
        || client_id.is_none() && !message.scopes.is_empty()
    {
        return Err(FieldError::new(
            "scopes",
            format_args!("must be at most {SCOPES_MAX} words, and need a client id"),
        ));
    }
    if !fetches_keys && (client_id.is_some() || ca_pem.is_some()) {
        return Err(FieldError::new(
            "keys_json",
            "cannot be combined with a client id or a CA, because the issuer is then never contacted",
        ));
    }
    if message.ca_pem.len() > CA_BYTES_MAX || message.ca_pem.contains("PRIVATE KEY") {
        return Err(FieldError::new(
            "ca_pem",
            format_args!("must contain only certificates and be at most {CA_BYTES_MAX} bytes"),
        ));
    }

    let scopes = message.scopes.iter().filter(|scope| *scope != "openid").cloned().collect();
    Ok(IssuerSettings { url, preset, fetches_keys, ca_pem, client_id, scopes })
}

pub(crate) static CREATE: Operation<v1::CreateIssuerRequest, v1::IssuerReply> =
    Operation::change("issuers.create", Need::Everywhere(CommandKind::PutIssuer.right()), &create);

async fn create(core: Arc<Core>, call: Call, message: v1::CreateIssuerRequest) -> Result<v1::IssuerReply, ApiError> {
    let issuer: IssuerName = parse::name("name", message.name.clone())?;
    let mut settings = Box::new(parse_settings(&message)?);

    // Only an administrator may make this node call a URL.
    let existing = core.require_everywhere(&call).await?.1.issuer(&issuer)?;

    // If this request is a retry, return the recorded response without calling the provider, which might be down by
    // now.
    if let Some(reply) = core.first_response(&call).await? {
        return show_created(&core, &issuer, &reply);
    }

    let (published, supported_scopes) = if settings.fetches_keys {
        provider::fetch_keys(&core, &issuer, &settings).await.map_err(|failed| failed.error)?
    } else {
        let keys =
            oidc::read_keys(message.keys_json.as_bytes()).map_err(|error| FieldError::malformed("keys_json", error))?;
        (IssuerKeys { keys, endpoints: None }, Vec::new())
    };

    // Add the OIDC scope `email`, so that people are shown by their email address. Do not add it to an existing issuer
    // that lacks it, because that would change the claims in its tokens.
    let email = "email".to_owned();
    if settings.client_id.is_some()
        && supported_scopes.contains(&email)
        && !settings.scopes.contains(&email)
        && existing.is_none_or(|existing| existing.settings.scopes.contains(&email))
    {
        settings.scopes.push(email);
    }
    let unlisted_scopes = settings
        .scopes
        .iter()
        .filter(|scope| !supported_scopes.is_empty() && !supported_scopes.contains(scope))
        .cloned()
        .collect();

    let body = CommandBody::PutIssuer { issuer: issuer.clone(), settings, published, replace: message.replace };
    let (_, reply) = write::commit_command(&core, &call, |_, _| Ok(body.clone())).await?;
    Ok(v1::IssuerReply { unlisted_scopes, ..show_created(&core, &issuer, &reply)? })
}

pub(crate) static EDIT: Operation<v1::EditIssuerRequest, v1::IssuerReply> =
    Operation::change("issuers.edit", Need::Everywhere(CommandKind::EditIssuer.right()), &edit)
        .with_keys(|_| KeyUse::SEALS_VALUE);

async fn edit(core: Arc<Core>, call: Call, message: v1::EditIssuerRequest) -> Result<v1::IssuerReply, ApiError> {
    let issuer: IssuerName = parse::name("name", message.name.clone())?;
    let mut edits = parse_edits(&core, &core.require_everywhere(&call).await?.1, &issuer, &message)?;

    if !message.urls.is_empty() {
        if message.create.is_some() {
            return Err(FieldError::new("urls", "cannot be combined with `create`").into());
        }
        if let Some(reply) = core.first_response(&call).await? {
            return show_created(&core, &issuer, &reply);
        }
        edits.push(IssuerEdit::Urls(prepare_urls(&core, &issuer, &message.urls).await?));
    }

    if let Some(new) = message.create {
        return create(
            core,
            call.with_modifier(Modifier::EditIssuer(edits)),
            v1::CreateIssuerRequest { name: message.name, ..new },
        )
        .await;
    }

    let body = CommandBody::EditIssuer { issuer: issuer.clone(), edits };
    show_created(&core, &issuer, &write::commit_command(&core, &call, |_, _| Ok(body.clone())).await?.1)
}

/// Checks an issuer's new URLs. If the first one changes, fetches the keys from there.
async fn prepare_urls(core: &Core, issuer: &IssuerName, urls: &[String]) -> Result<NewUrls, ApiError> {
    let (url, others) = urls.split_first().ok_or_else(|| FieldError::missing("urls"))?;
    if urls.len() > URLS_MAX {
        return Err(FieldError::new("urls", format_args!("must be at most {URLS_MAX}")).into());
    }

    let mut new = NewUrls { url: url.clone(), others: others.to_vec(), published: None };
    new.others.retain(|other| other != url);

    // `apply` rejects the edit of an issuer that does not exist.
    let Some(old) = core.consensus.local_state().issuer(issuer)? else { return Ok(new) };
    for url in urls {
        oidc::check_url("each", url).map_err(|error| FieldError::malformed("urls", error))?;

        // Anyone can get a token from a public service, and its ids are not those that the rules were written for.
        let is_other_service =
            find_public_service(url).is_some_and(|service| find_public_service(&old.settings.url) != Some(service));
        if is_other_service {
            return Err(
                FieldError::new("urls", "cannot move the rules to a public service: create a new issuer").into()
            );
        }
    }

    if old.settings.fetches_keys && old.settings.url != *url {
        let settings = IssuerSettings { url: url.clone(), ..old.settings };
        new.published = Some(provider::fetch_keys(core, issuer, &settings).await.map_err(|failed| failed.error)?.0);
    }
    Ok(new)
}

fn parse_edits(
    core: &Core,
    state: &State,
    issuer: &IssuerName,
    message: &v1::EditIssuerRequest,
) -> Result<Vec<IssuerEdit>, ApiError> {
    for (field, text) in
        [("client_secret", message.client_secret.as_str()), ("identifying_claims", message.identifying_claims())]
    {
        if text.len() > 4096 || !text.chars().all(types::is_visible) {
            return Err(FieldError::new(field, "must be one line of at most 4,096 bytes").into());
        }
    }
    if !message.redirect_uri().is_empty() {
        parse::redirect_uri(message.redirect_uri())?;
    }

    let secret = Some(message.client_secret.as_bytes()).filter(|secret| !secret.is_empty());
    let secret = secret.map(|secret| client_secrets::encrypt(core, state, issuer, secret)).transpose()?;

    let split =
        |claims: &String| claims.split([',', ' ']).filter(|claim| !claim.is_empty()).map(rules::to_pointer).collect();
    let edits = [
        (secret.is_some() || message.remove_client_secret).then_some(IssuerEdit::ClientSecret(secret)),
        message.all_rules.map(IssuerEdit::AllRules),
        message.userinfo.map(IssuerEdit::Userinfo),
        message.redirect_uri.clone().map(IssuerEdit::RedirectUri),
        message.identifying_claims.as_ref().map(split).map(IssuerEdit::IdentifyingClaims),
    ];
    Ok(edits.into_iter().flatten().collect())
}

fn show_created(core: &Core, issuer: &IssuerName, reply: &state::Reply) -> Result<v1::IssuerReply, ApiError> {
    let state = core.consensus.local_state();
    let shown = state.issuer(issuer)?.map(|record| show_issuer(&state, issuer, record)).transpose()?;
    let shown = shown.unwrap_or_else(|| v1::Issuer { name: issuer.to_string(), ..Default::default() });
    Ok(v1::IssuerReply { issuer: Some(shown), receipt: Some(reply.position.into()), unlisted_scopes: Vec::new() })
}

pub(crate) static LIST: Operation<v1::ListIssuersRequest, v1::ListIssuersReply> =
    Operation::read("issuers.list", Need::Everywhere(Right::ReadTokens), &list);

async fn list(core: Arc<Core>, call: Call, _: v1::ListIssuersRequest) -> Result<v1::ListIssuersReply, ApiError> {
    let (_, state) = &core.require_everywhere(&call).await?;
    let issuers = state.issuers()?.into_iter().map(|(name, record)| show_issuer(state, &name, record));
    let (authority, signers) = nodes::read_pins(&core, state)?;

    Ok(v1::ListIssuersReply {
        issuers: issuers.collect::<Result<_, _>>()?,
        login_audience: Purpose::Login.audience(core.cluster),
        lookup_audience: Purpose::Lookup.audience(core.cluster),
        admission_audience: Purpose::Admission.audience(core.cluster),
        join_pin: format!("{}.{authority}.{signers}", core.cluster),
        cluster_name: state.cluster_name()?.map(|record| record.name.to_string()).unwrap_or_default(),
    })
}

pub(crate) static DELETE: Operation<v1::DeleteIssuerRequest, v1::DeleteIssuerReply> =
    Operation::change("issuers.delete", Need::Everywhere(CommandKind::DeleteIssuer.right()), &delete);

async fn delete(
    core: Arc<Core>,
    call: Call,
    message: v1::DeleteIssuerRequest,
) -> Result<v1::DeleteIssuerReply, ApiError> {
    let issuer: IssuerName = parse::name("name", message.name)?;
    let (_, reply) =
        write::commit_command(&core, &call, |_, _| Ok(CommandBody::DeleteIssuer { issuer: issuer.clone() })).await?;
    Ok(v1::DeleteIssuerReply { receipt: Some(reply.position.into()) })
}
