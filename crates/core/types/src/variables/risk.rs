//! Variable names that change how programs run. The lists cannot be complete, but they block the well-known attacks by
//! someone who can write to a bound store. In the lists, `*` matches any suffix.
//!
//! The state machine uses these lists, so they may change only with the feature level.

/// What the writer of a variable could do to the program that gets it, from least to most.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum NameRisk {
    /// Change its behaviour, under a name that is also common for ordinary settings, such as `ENV`.
    Setting,
    /// Make its language runtime load other code or connect to other hosts, as with `NODE_OPTIONS`.
    Runtime,
    /// Control the shell or the dynamic loader, as with `PATH`. A file never allows such a name by itself.
    System,
    /// Reconfigure Cinnabar's own commands. An app cannot allow such a name.
    Reserved,
}

impl NameRisk {
    /// Returns `None` for an ordinary name.
    pub fn of(variable: &str) -> Option<Self> {
        let is_credential = CREDENTIAL_SUFFIXES.iter().any(|suffix| ends_with(variable, suffix));
        if is_credential || is_listed(variable, HARMLESS) {
            return None;
        }

        let lists = [
            (Self::Reserved, RESERVED),
            (Self::System, SYSTEM),
            (Self::Runtime, RUNTIME),
            (Self::Setting, SETTINGS),
            (Self::Setting, CONTAINER_SETTINGS),
        ];
        lists.into_iter().find(|(_, list)| is_listed(variable, list)).map(|(risk, _)| risk)
    }

    /// Whether an app can allow this risky name only from feature level 12 on.
    pub fn is_new_in_level_12(variable: &str) -> bool {
        is_listed(variable, CONTAINER_SETTINGS) && !is_listed(variable, SETTINGS)
    }

    /// Whether a new app allows the name just because its file has it.
    pub fn is_allowed_by_import(self) -> bool {
        self < Self::System
    }
}

fn is_listed(name: &str, list: &[&str]) -> bool {
    // Most entries differ in the first letter, and testing that is much quicker.
    let first = name.bytes().next().map(|letter| letter.to_ascii_uppercase());
    let mut similar =
        list.iter().filter(|known| known.bytes().next().map(|letter| letter.to_ascii_uppercase()) == first);
    similar.any(|known| match known.strip_suffix('*') {
        Some(prefix) => name.get(..prefix.len()).is_some_and(|start| start.eq_ignore_ascii_case(prefix)),
        None => name.eq_ignore_ascii_case(known),
    })
}

fn ends_with(name: &str, suffix: &str) -> bool {
    name.get(name.len().saturating_sub(suffix.len())..).is_some_and(|end| end.eq_ignore_ascii_case(suffix))
}

/// Names that match a listed prefix but are safe.
const HARMLESS: &[&str] = &["NODE_ENV", "DOTNET_ENVIRONMENT"];
/// Suffixes of credentials such as `NPM_TOKEN` and `LD_SDK_KEY`. No harmful variable has one.
const CREDENTIAL_SUFFIXES: &[&str] = &["_TOKEN", "_KEY", "_SECRET", "_PASSWORD", "_PASS", "_USER", "_USERNAME"];

const RESERVED: &[&str] = &["CINNABAR*"];

/// The loader's variables are listed one by one, because LaunchDarkly's settings also begin with `LD_`.
const SYSTEM: &[&str] = &[
    "PATH",
    "HOME",
    "SHELL",
    "IFS",
    "PS4",
    "DYLD_*",
    "GCONV_PATH",
    "LOCPATH",
    "GLIBC_TUNABLES",
    "BASH_*",
    "SHELLOPTS",
    "PROMPT_COMMAND",
    "LD_PRELOAD",
    "LD_LIBRARY_PATH*",
    "LD_AUDIT",
    "LD_ASSUME_KERNEL",
    "LD_BIND_*",
    "LD_DEBUG*",
    "LD_DYNAMIC_WEAK",
    "LD_HWCAP_MASK",
    "LD_ORIGIN_PATH",
    "LD_POINTER_GUARD",
    "LD_PREFER_MAP_32BIT_EXEC",
    "LD_PROFILE*",
    "LD_SHOW_AUXV",
    "LD_TRACE_*",
    "LD_USE_LOAD_BIAS",
];

const RUNTIME: &[&str] = &[
    "LD_*",
    "MALLOC_*",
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
];

const SETTINGS: &[&str] = &[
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

/// These choose the daemon, the files and the project of a container tool that runs under `exec`.
const CONTAINER_SETTINGS: &[&str] = &[
    "COMPOSE_*",
    "DOCKER_*",
    "BUILDX_*",
    "BUILDKIT_*",
    "PODMAN_*",
    "CONTAINER_HOST",
    "CONTAINER_CONNECTION",
    "CONTAINER_SSHKEY",
    "CONTAINER_PROXY",
    "CONTAINERS_*",
    "BUILDAH_*",
    "STORAGE_OPTS",
    "REGISTRY_AUTH_FILE",
    "REGISTRIES_CONFIG_PATH",
    "EXPERIMENTAL_BUILDKIT_*",
];
