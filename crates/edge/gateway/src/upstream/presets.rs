//! Built-in providers, selected by the same names as in Cloudflare's AI Gateway.
//!
//! A preset allows inference and listing models. It excludes key management, and also files and batch results, which
//! all callers of one key would share. A background result can be fetched by its id, but not listed.

pub(super) struct Preset {
    name: &'static str,
    /// The provider's base URL. `None` for Azure, where each customer has its own host.
    pub(super) url: Option<&'static str>,
    pub(super) header: PresetHeader,
    /// The allowed requests, as pairs of a path prefix and the rules relative to it.
    allow: &'static [(&'static str, &'static [&'static str])],
}

/// The header that carries a provider's key.
#[derive(Clone, Copy)]
pub(super) struct PresetHeader {
    pub(super) name: &'static str,
    pub(super) template: &'static str,
}

pub(super) const BEARER: PresetHeader = PresetHeader { name: "authorization", template: "Bearer {key}" };
/// The path prefix of Google's OpenAI-compatible API, which takes the key as [`BEARER`].
pub(super) const GOOGLE_OPENAI: &str = "/v1beta/openai";
pub(super) const AZURE_DEPLOYMENTS: &str = "/openai/deployments";

const LIKE_OPENAI: &[&str] = &[
    "POST /chat/completions",
    "POST /completions",
    "POST /fim/completions",
    "POST /responses",
    "POST /responses/input_tokens",
    "POST /responses/compact",
    "POST /responses/*/cancel",
    "GET /responses/*",
    "POST /decisions",
    "POST /videos",
    "POST /videos/edits",
    "POST /videos/extensions",
    "POST /videos/*/remix",
    "GET /videos/*",
    "POST /embeddings",
    "POST /moderations",
    "POST /ocr",
    "POST /images/*",
    "POST /audio/speech",
    "POST /audio/transcriptions",
    "POST /audio/translations",
    "GET /models",
    "GET /models/*",
];

const GOOGLE: &[&str] = &[
    "POST /models/*",
    "POST /decisions",
    "POST /interactions",
    "POST /interactions/*/cancel",
    "GET /interactions/*",
    "GET /models",
    "GET /models/*",
];
const MISTRAL: &[&str] = &[
    "POST /agents/completions",
    "POST /chat/moderations",
    "POST /chat/classifications",
    "POST /classifications",
    "POST /conversations",
    "POST /conversations/*",
];
const AZURE_DEPLOYMENT: &[&str] =
    &["POST /chat/completions", "POST /completions", "POST /embeddings", "POST /images/*", "POST /audio/*"];

static PRESETS: [Preset; 8] = [
    Preset { name: "openai", url: Some("https://api.openai.com/v1"), header: BEARER, allow: &[("", LIKE_OPENAI)] },
    Preset {
        name: "anthropic",
        url: Some("https://api.anthropic.com"),
        header: PresetHeader { name: "x-api-key", template: "{key}" },
        allow: &[("/v1", &["POST /messages", "POST /messages/count_tokens", "GET /models", "GET /models/*"])],
    },
    Preset {
        name: "google-ai-studio",
        url: Some("https://generativelanguage.googleapis.com"),
        header: PresetHeader { name: "x-goog-api-key", template: "{key}" },
        allow: &[("/v1", GOOGLE), ("/v1beta", GOOGLE), (GOOGLE_OPENAI, LIKE_OPENAI)],
    },
    Preset {
        name: "azure-openai",
        url: None,
        header: PresetHeader { name: "api-key", template: "{key}" },
        allow: &[("/*", AZURE_DEPLOYMENT), ("/openai", LIKE_OPENAI), ("/openai/v1", LIKE_OPENAI)],
    },
    Preset {
        name: "mistral",
        url: Some("https://api.mistral.ai/v1"),
        header: BEARER,
        allow: &[("", LIKE_OPENAI), ("", MISTRAL)],
    },
    Preset { name: "groq", url: Some("https://api.groq.com/openai/v1"), header: BEARER, allow: &[("", LIKE_OPENAI)] },
    Preset { name: "deepseek", url: Some("https://api.deepseek.com/v1"), header: BEARER, allow: &[("", LIKE_OPENAI)] },
    Preset {
        name: "openrouter",
        url: Some("https://openrouter.ai/api/v1"),
        header: BEARER,
        allow: &[("", LIKE_OPENAI)],
    },
];

impl Preset {
    pub(super) fn find(name: &str) -> Option<&'static Self> {
        PRESETS.iter().find(|preset| preset.name == name)
    }

    pub(super) fn list_names() -> String {
        PRESETS.each_ref().map(|preset| preset.name).join(", ")
    }

    pub(super) fn list_rules(&self) -> Vec<String> {
        self.allow
            .iter()
            .flat_map(|(prefix, rules)| rules.iter().map(move |rule| rule.replace(' ', &format!(" {prefix}"))))
            .collect()
    }

    /// Returns the path prefixes that clients may send although the URL already includes them: each suffix of the URL's
    /// path, such as `/openai/v1` and `/v1`, and the Azure resource name.
    pub(super) fn list_optional_prefixes(&self, host: &str) -> Vec<String> {
        let url = self.url.map_or(AZURE_DEPLOYMENTS, |url| url.trim_start_matches("https://"));
        let mut prefixes: Vec<String> = url.match_indices('/').map(|(at, _)| url[at..].to_owned()).collect();

        if self.url.is_none()
            && let Some(resource) = host.split('.').next()
        {
            prefixes.push(format!("/{resource}"));
        }
        prefixes
    }
}
