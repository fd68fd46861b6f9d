//! Compiles the `.proto` files with protox (no protoc needed).
fn main() -> Result<(), Box<dyn std::error::Error>> {
    println!("cargo:rerun-if-changed=addax");
    let files = protox::compile(
        ["addax/engine/v1/engine.proto", "addax/credentials/v1/credentials.proto", "addax/backup/v1/backup.proto"],
        ["."],
    )?;
    // Counters are passed as JSON from the data plane to `addax top`, and the agent stores limits and settings as JSON.
    let with_serde = |builder: tonic_prost_build::Builder, message| {
        builder.type_attribute(message, "#[derive(serde::Serialize, serde::Deserialize)]")
    };
    ["GetIoStatsResponse", "IoStats", "OpStats", "Limits"]
        .into_iter()
        .fold(tonic_prost_build::configure(), with_serde)
        // A manager of version 0.2 omits the statistics of disks.
        .type_attribute("GetIoStatsResponse", "#[serde(default)]")
        .type_attribute("IoStats", "#[serde(default)]")
        .type_attribute(
            "EngineSettings",
            r#"#[derive(serde::Serialize, serde::Deserialize)] #[serde(default, rename_all = "camelCase")]"#,
        )
        .skip_debug([".addax.engine.v1.Keys", ".addax.backup.v1.Target"])
        .btree_map(".addax.backup.v1")
        .compile_fds(files)?;

    println!("cargo:rerun-if-changed=csi");
    let files = protox::compile(["csi/v1/csi.proto"], ["."])?;
    // Messages that carry secrets must not implement `Debug`.
    let messages = files.file.iter().flat_map(|file| &file.message_type);
    let secret = messages.filter(|message| message.field.iter().any(|field| field.name() == "secrets"));
    let secret: Vec<String> = secret.map(|message| format!(".csi.v1.{}", message.name())).collect();
    tonic_prost_build::configure().btree_map(".").skip_debug(secret).compile_fds(files)?;
    Ok(())
}
