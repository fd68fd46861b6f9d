//! Writes the CustomResourceDefinitions to `deploy/crds/` and the settings reference to `docs/`. Run it with `cargo run
//! -p addax-api --example crdgen`.

use std::error::Error;
use std::path::Path;

fn main() -> Result<(), Box<dyn Error>> {
    let directory = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../../deploy/crds");
    std::fs::create_dir_all(&directory)?;
    for crd in addax_api::crds() {
        let file = directory.join(format!("{}.yaml", crd.spec.names.plural));
        std::fs::write(&file, serde_saphyr::to_string(&crd)?)?;
        println!("{}", file.display());
    }
    std::fs::write(directory.join("../../docs/reference/settings.md"), addax_api::setting::reference())?;
    Ok(())
}
