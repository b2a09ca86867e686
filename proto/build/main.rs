//! Compiles the `.proto` files without protoc.

mod services;

use std::path::PathBuf;

use heck::ToSnakeCase;
use prost_types::FileDescriptorSet;

type Result<T> = std::result::Result<T, Box<dyn std::error::Error>>;

/// The internal messages that consist of one JSON value, each with the module of its Rust type.
/// `src/json.rs` encodes these types.
const JSON_MESSAGES: [(&str, &str); 8] = [
    ("AgentMessage", "crate::messages"),
    ("EndpointSubscription", "::dray_model::endpoints"),
    ("EndpointUpdate", "::dray_model::endpoints"),
    ("NodeUsageReport", "crate::messages"),
    ("SchedulerMessage", "crate::messages"),
    ("SecretRef", "::dray_model::secret"),
    ("StoredCheckpoint", "crate::messages"),
    ("TransferProgress", "crate::messages"),
];

/// The messages that get no derived `Debug`, because their secrets must never appear in logs.
const MESSAGES_WITH_SECRETS: [&str; 17] = [
    ".dray.v1.RegistrySettings",
    ".dray.v1.Secret",
    ".dray.v1.SecretValues",
    ".dray.v1.ApplyRequest",
    ".dray.v1.ApplyComposeRequest",
    ".dray.v1.DeleteComposeRequest",
    ".dray.v1.ComposeAttachment",
    ".dray.v1.ComposeFile",
    ".dray.v1.EnableIngressRequest",
    ".dray.v1.CreateTokenResponse",
    ".dray.v1.CreateJoinTokenResponse",
    ".dray.v1.ClusterKeyFile",
    ".dray.internal.v1.CheckpointKeys",
    ".dray.internal.v1.JoinTokenContents",
    ".dray.internal.v1.JoinRequest",
    ".dray.internal.v1.SchedulerSetup",
    ".dray.internal.v1.UserCredential",
];

fn main() -> Result<()> {
    println!("cargo:rerun-if-changed=dray");
    let out = PathBuf::from(std::env::var("OUT_DIR")?);
    let public = files_in("dray/v1")?;
    let internal = files_in("dray/internal/v1")?;

    // The public API's descriptors are embedded in the crate, with and without comments.
    for (name, has_comments) in [("descriptors", false), ("commented.descriptors", true)] {
        let mut compiler = protox::Compiler::new(["."])?;
        compiler.include_imports(true).include_source_info(has_comments).open_files(&public)?;
        // Unlike `protox::compile`, this encoding keeps our own options.
        std::fs::write(out.join(name), compiler.encode_file_descriptor_set())?;
    }

    // Generate the Rust code, for both the public and the internal API.
    let all = protox::compile(public.iter().chain(&internal), ["."])?;
    std::fs::write(out.join("kinds.rs"), kinds_macro(&all))?;
    generate_code(all)
}

/// Generates the Rust types of all messages, and the clients and servers of all services.
fn generate_code(all: FileDescriptorSet) -> Result<()> {
    let mut config = prost_build::Config::new();
    for (name, module) in JSON_MESSAGES {
        config.extern_path(format!(".dray.internal.v1.{name}"), format!("{module}::{name}"));
    }

    config
        .service_generator(Box::new(services::Generator::default()))
        .enable_type_names()
        .bytes([".dray"])
        .btree_map([".dray"])
        .message_attribute(
            ".dray.internal.v1.Renewal",
            "#[derive(serde::Serialize, serde::Deserialize)] #[serde(default)]",
        )
        .skip_debug(MESSAGES_WITH_SECRETS)
        .compile_fds(all)?;

    Ok(())
}

/// Generates the macro `for_each_kind!`. A kind is a message `K` whose `KService` has a `Watch`
/// call.
fn kinds_macro(all: &FileDescriptorSet) -> String {
    let public = || all.file.iter().filter(|file| file.package() == "dray.v1");
    let has_conditions = |name: &str| {
        let mut messages = public().flat_map(|file| &file.message_type);
        messages.any(|message| {
            message.name() == name && message.field.iter().any(|field| field.name() == "conditions")
        })
    };

    let kinds = public().flat_map(|file| &file.service).filter_map(|service| {
        let kind = service.name().strip_suffix("Service")?;
        let plural = service.method.iter().find_map(|call| call.name().strip_prefix("Watch"))?;
        let conditions_in = if has_conditions(kind) {
            "object"
        } else if has_conditions(&format!("{kind}Status")) {
            "status"
        } else {
            "none"
        };

        let snake_kind = kind.to_snake_case();
        let snake_plural = plural.to_snake_case();
        Some(format!(
            "$define!({kind}, {conditions_in}, {snake_kind}_service_client::{kind}ServiceClient, \
             get_{snake_kind}(Get{kind}Request), list_{snake_plural}(List{plural}Request), \
             watch_{snake_plural}(Watch{plural}Request));"
        ))
    });

    format!(
        "/// Calls the macro `$define` for each kind of object, with its message, where it has \
         conditions (`object`, `status` or `none`), its client, and its calls to get, list and \
         watch.\n\
         #[macro_export] macro_rules! for_each_kind {{ ($define:ident) => {{ {} }}; }}",
        kinds.collect::<String>()
    )
}

fn files_in(dir: &str) -> Result<Vec<PathBuf>> {
    let mut files =
        std::fs::read_dir(dir)?.map(|entry| Ok(entry?.path())).collect::<Result<Vec<_>>>()?;
    files.sort();
    Ok(files)
}
