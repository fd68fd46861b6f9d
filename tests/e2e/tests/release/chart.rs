//! What the chart renders for its values, and how it reports invalid ones. These tests need no cluster.

use e2e::helm::{ROOT, helm};
use serde_json::{Value, json};

/// Options that enable every object of the chart.
const EVERYTHING: &str = "-f tests/e2e/tests/kubernetes/k8s_chart/everything.yaml -a snapshot.storage.k8s.io/v1";
const CHECK_POD: &str = "addax-needs-pod-security-level-privileged";

/// Renders the chart with the given options.
fn render(options: &str) -> Vec<Value> {
    let text = helm(None, &format!("template addax ./deploy {options}")).unwrap();
    let documents = text.split("\n---\n").filter(|document| document.contains("\nkind: "));
    let objects = documents.map(|document| serde_saphyr::from_str::<Value>(document).unwrap());
    objects.flat_map(|object| object["items"].as_array().cloned().unwrap_or_else(|| vec![object])).collect()
}

fn find<'a>(objects: &'a [Value], kind: &str, name: &str) -> &'a Value {
    let found = objects.iter().find(|object| object["kind"] == kind && object["metadata"]["name"] == name);
    found.unwrap_or_else(|| panic!("there is no {kind} {name}"))
}

/// The pod or the pod template of an object.
fn pod(object: &Value) -> Option<&Value> {
    object.pointer("/spec/template").or(object.get("template")).or((object["kind"] == "Pod").then_some(object))
}

fn contains(list: &Value, item: impl Into<Value>) -> bool {
    list.as_array().is_some_and(|items| items.contains(&item.into()))
}

/// Renders the agents' DaemonSets.
fn daemon_sets(values: &str) -> anyhow::Result<Vec<String>> {
    let text = helm(None, &format!("template addax ./deploy -s templates/agent.yaml --set {values}"))?;
    Ok(text.split("\n---").filter(|object| object.contains("kind: DaemonSet")).map(str::to_owned).collect())
}

#[test]
#[ignore = "needs ADDAX_BIN_DIR"]
fn a_node_label_selects_exactly_one_agent() {
    let [only] = daemon_sets("spdk.enabled=false").unwrap().try_into().unwrap();
    assert!(!only.contains("spdk"), "{only}");
    let [builtin, spdk] = daemon_sets("spdk.enabled=true").unwrap().try_into().unwrap();
    assert!(
        builtin.contains(r#""operator":"NotIn","values":["spdk"]"#) && !builtin.contains("--data-plane"),
        "{builtin}"
    );
    for expected in
        [r#""operator":"In","values":["spdk"]"#, "/addax-spdk:", "--data-plane=spdk", r#""hugepages-2Mi":"1024Mi""#]
    {
        assert!(spdk.contains(expected), "{expected} is missing in {spdk}");
    }
}

#[test]
#[ignore = "needs ADDAX_BIN_DIR"]
fn addax_spdk_uses_only_the_hugepages_that_its_pod_requests() {
    let spdk = &daemon_sets("spdk.enabled=true,spdk.hugepagesMiB=0").unwrap()[1];
    assert!(spdk.contains("--no-huge") && !spdk.contains("ages-2Mi"), "{spdk}");
    let error = daemon_sets("spdk.enabled=true,spdk.hugepagesMiB=512").unwrap_err().to_string();
    assert!(error.contains("spdk.hugepagesMiB: 512 must be 0, or at least"), "{error}");
}

#[test]
#[ignore = "needs ADDAX_BIN_DIR"]
fn a_backup_target_names_a_secret_only_if_it_has_one() {
    let render = |values: &str| {
        let text = helm(None, &format!("template addax ./deploy --set backupTarget.url=s3://b@r/{values}")).unwrap();
        text.split("\n---").find(|object| object.contains("\nkind: BackupTarget\n")).unwrap().to_owned()
    };
    assert!(!render("").contains("Secret"));
    assert!(render(",backupTarget.encryptionSecret=key").contains(r#""encryptionSecret":"key""#));
    assert!(render(",backupTarget.credentialSecret=keys").contains(r#""credentialSecret":"keys""#));
}

#[test]
#[ignore = "needs ADDAX_BIN_DIR"]
fn labels_annotations_and_variables_reach_every_object_and_pod() {
    let objects = render(EVERYTHING);
    for object in objects.iter().filter(|object| object["kind"] != "Pod") {
        assert_eq!(object["metadata"]["labels"]["team"], "storage", "{object}");
        assert_eq!(object["metadata"]["annotations"]["example.org/owner"], "storage", "{object}");
    }
    for pod in objects.iter().filter_map(pod) {
        assert_eq!(pod["metadata"]["labels"]["tier"], "system", "{pod}");
        assert_eq!(pod["metadata"]["annotations"]["example.org/logs"], "json", "{pod}");
    }
    for pod in objects.iter().filter_map(|object| object.pointer("/spec/template")) {
        assert!(contains(&pod["spec"]["containers"][0]["env"], json!({"name": "TZ", "value": "UTC"})), "{pod}");
    }
}

#[test]
#[ignore = "needs ADDAX_BIN_DIR"]
fn every_term_of_the_node_affinity_also_selects_the_data_plane() {
    let objects = render(EVERYTHING);
    let rack = |name| json!({"key": "rack", "operator": "In", "values": [name]});
    let plane = |operator| json!({"key": "addax.io/data-plane", "operator": operator, "values": ["spdk"]});
    for (name, added) in [
        ("addax-manager", None),
        ("addax-csi-node", None),
        ("addax-agent", Some(plane("NotIn"))),
        ("addax-agent-spdk", Some(plane("In"))),
    ] {
        let terms = ["a", "b"]
            .map(|name| json!({"matchExpressions": Vec::from_iter([rack(name)].into_iter().chain(added.clone()))}));
        let affinity = &find(&objects, "DaemonSet", name)["spec"]["template"]["spec"]["affinity"]["nodeAffinity"];
        assert_eq!(affinity["requiredDuringSchedulingIgnoredDuringExecution"]["nodeSelectorTerms"], json!(terms));
    }
}

#[test]
#[ignore = "needs ADDAX_BIN_DIR"]
fn no_user_id_is_fixed_on_openshift_or_if_the_values_omit_it() {
    let omitted =
        "--set podSecurityContext.runAsUser=null,podSecurityContext.runAsGroup=null,podSecurityContext.fsGroup=null";
    for (options, has_id, is_openshift) in [
        ("", true, false),
        (omitted, false, false),
        ("--set openShift=true", false, true),
        ("-a security.openshift.io/v1", false, true),
        ("-a security.openshift.io/v1 --set openShift=false", true, false),
    ] {
        let objects = render(&format!("{EVERYTHING} {options}"));
        for pod in objects.iter().filter_map(pod) {
            let is_privileged = pod["spec"]["containers"][0]["securityContext"]["privileged"] == true;
            assert_eq!(pod["spec"]["securityContext"]["runAsUser"] == 65532, has_id && !is_privileged, "{pod}");
            assert!(has_id || !pod.to_string().contains("65532"), "{pod}");
        }
        for role in ["addax-agent", "addax-csi-node"] {
            assert_eq!(find(&objects, "Role", role).to_string().contains("securitycontextconstraints"), is_openshift);
        }
    }
}

#[test]
#[ignore = "needs ADDAX_BIN_DIR"]
fn a_pod_tests_pod_security_if_the_level_is_unknown() {
    let objects = render("");
    assert_eq!(find(&objects, "Pod", CHECK_POD)["metadata"]["annotations"]["helm.sh/hook"], "pre-install");
    for options in ["--set podSecurityCheck=false", "--set openShift=true"] {
        assert!(render(options).iter().all(|object| object["kind"] != "Pod"), "{options}");
    }
}

#[test]
#[ignore = "needs ADDAX_BIN_DIR"]
fn each_image_has_its_digest_and_the_admission_policy_allows_it() {
    let objects = render(EVERYTHING);
    let policy = find(&objects, "ValidatingAdmissionPolicy", "addax-cluster-controller").to_string();
    for (name, image, digit) in
        [("addax-manager", "addax", "1"), ("addax-agent", "addax-node", "2"), ("addax-agent-spdk", "addax-spdk", "3")]
    {
        let expected = format!("registry.example/storage/{image}:v1@sha256:{}", digit.repeat(64));
        assert_eq!(find(&objects, "DaemonSet", name)["spec"]["template"]["spec"]["containers"][0]["image"], expected);
        assert_eq!(policy.contains(&expected), name != "addax-manager");
    }
}

#[test]
#[ignore = "needs ADDAX_BIN_DIR"]
fn the_ingress_uses_tls_on_both_sides() {
    let objects = render(EVERYTHING);
    let ingress = find(&objects, "Ingress", "addax-ui");
    assert_eq!(ingress["spec"]["ingressClassName"], "internal");
    assert_eq!(ingress["spec"]["tls"], json!([{"hosts": ["addax.example.org"], "secretName": "public"}]));
    let backend = &ingress["spec"]["rules"][0]["http"]["paths"][0]["backend"]["service"];
    assert_eq!(backend["port"]["name"], find(&objects, "Service", "addax-ui")["spec"]["ports"][0]["name"]);
    assert_eq!(ingress["metadata"]["annotations"]["nginx.ingress.kubernetes.io/backend-protocol"], "HTTPS");
    assert_eq!(ingress["metadata"]["annotations"]["example.org/auth"], "sso");
    let objects = render(&format!("{EVERYTHING} --set ui.ingress.tlsSecret="));
    assert_eq!(find(&objects, "Ingress", "addax-ui")["spec"]["tls"][0]["secretName"], "ui");
}

#[test]
#[ignore = "needs ADDAX_BIN_DIR"]
fn disks_targets_and_jobs_are_declared_as_given() {
    let objects = render(&format!("{EVERYTHING} --set firstDiskSize=1Gi"));
    let selector = find(&objects, "ConfigMap", "addax-disks")["data"]["nvme"].as_str().unwrap();
    let selector = addax_api::disk_selector::DiskSelector::parse("nvme", selector).unwrap();
    assert_eq!(
        (&*selector.node_selector["pool"], &*selector.devices[0]),
        ("storage", "/dev/disk/by-id/nvme-Example_*")
    );
    assert!(!find(&objects, "DaemonSet", "addax-manager").to_string().contains("--disk-size"));
    let target = json!({"url": "s3://offsite@us-east-1/", "credentialSecret": "s3", "pollIntervalSeconds": 0});
    assert_eq!(find(&objects, "BackupTarget", "offsite")["spec"], target);
    assert_eq!(find(&objects, "RecurringJob", "nightly")["spec"]["retainSeconds"], 1_209_600);
    assert_eq!(find(&objects, "Secret", "s3")["metadata"]["namespace"], "addax-system");

    let removed = render(&format!("{EVERYTHING} --set firstDiskSize=1Gi,disks.nvme=null,recurringJobs.nightly=null"));
    assert!(removed.iter().all(|one| one["kind"] != "RecurringJob" && one["metadata"]["name"] != "addax-disks"));
    assert!(find(&removed, "DaemonSet", "addax-manager").to_string().contains("--disk-size=1Gi"));
}

#[test]
#[ignore = "needs ADDAX_BIN_DIR"]
fn the_classes_have_the_chosen_name() {
    let objects = render(EVERYTHING);
    find(&objects, "VolumeSnapshotClass", "replicated");
    let class = find(&objects, "StorageClass", "replicated");
    assert_eq!(class["volumeBindingMode"], "WaitForFirstConsumer");
    assert_eq!(class["metadata"]["annotations"]["example.org/tier"], "gold");
}

#[test]
#[ignore = "needs ADDAX_BIN_DIR"]
fn sizes_may_be_quantities() {
    let values = "firstDiskSize=50Gi,csi.ephemeralMaxSize=2Gi,agent.memoryMiB=1Gi,agent.hugepages=true,\
        spdk.enabled=true,spdk.memoryMiB=128MiB,spdk.spdkMemoryMiB=1Gi,spdk.hugepagesMiB=2Gi";
    let objects = render(&format!("--set {values}"));
    for (name, expected) in [
        ("addax-manager", "\"--disk-size=50Gi\""),
        ("addax-csi-node", "\"--ephemeral-max-size=2Gi\""),
        ("addax-agent", "\"--memory-mib=1024\""),
        ("addax-agent", r#""hugepages-2Mi":"1024Mi""#),
        ("addax-agent-spdk", "\"--memory-mib=128\""),
        ("addax-agent-spdk", "--spdk-mem-size=1024\""),
        ("addax-agent-spdk", r#""hugepages-2Mi":"2048Mi""#),
    ] {
        assert!(find(&objects, "DaemonSet", name).to_string().contains(expected), "{expected} is missing in {name}");
    }
}

#[test]
#[ignore = "needs ADDAX_BIN_DIR"]
fn the_network_policy_allows_dns() {
    let egress = |options| find(&render(options), "NetworkPolicy", "addax")["spec"]["egress"].clone();
    let ports = |port| [json!({"port": port, "protocol": "UDP"}), json!({"port": port, "protocol": "TCP"})];
    assert!(contains(&egress(""), json!({"ports": ([ports(53), ports(5353)].concat())})));
    let restricted = json!({"ports": ports(53), "to": [{"ipBlock": {"cidr": "192.0.2.53/32"}}]});
    assert!(contains(&egress(EVERYTHING), restricted));
    // A rule without ports would allow all traffic.
    let without = egress("--set-json networkPolicy.dnsPorts=[]");
    assert_eq!(without.as_array().unwrap().len() + 1, egress("").as_array().unwrap().len());
}

#[test]
#[ignore = "needs ADDAX_BIN_DIR"]
fn the_scheduler_expects_capacity_only_if_the_provisioner_publishes_it() {
    for (options, is_published) in [("", true), ("--set csi.storageCapacity=false", false)] {
        let objects = render(options);
        assert_eq!(find(&objects, "CSIDriver", "csi.addax.io")["spec"]["storageCapacity"], is_published);
        for (kind, words) in
            [("Deployment", "--enable-capacity"), ("Deployment", "POD_NAME"), ("Role", "csistoragecapacities")]
        {
            assert_eq!(find(&objects, kind, "addax-csi-controller").to_string().contains(words), is_published);
        }
    }
}

#[test]
#[ignore = "needs ADDAX_BIN_DIR"]
fn an_error_names_the_value_and_what_is_allowed() {
    for (values, expected) in [
        ("settings.fast-pod-failovr=true", ["'fast-pod-failovr'", "fast-pod-failover,"]),
        ("settings.fast-pod-failover=yes", ["settings.fast-pod-failover: 'yes'", "true or false"]),
        ("settings.engine-isolation=nod", ["settings.engine-isolation: 'nod'", "one of node, volume"]),
        ("settings.default-replica-count=21", ["settings.default-replica-count: '21'", "from 1 to 20"]),
        ("storageClass.parameters.numberOfReplica=2", ["'numberOfReplica'", "numberOfReplicas,"]),
        ("storageClass.parameters.fsType=xfs", ["'fsType'", "csi.storage.k8s.io/fstype"]),
        ("agent.memoryMib=64", ["memoryMib", "memoryMiB"]),
        ("agent.memoryMiB=1Ti", ["agent.memoryMiB: '1Ti'", "from 8 to 65536 MiB"]),
        ("agent.memoryMiB=65", ["agent.memoryMiB: '65'", "a multiple of 2 MiB"]),
        ("image.digests.addax=latest", ["digests", "sha256"]),
        ("log.otlpEndpoint=http://192.0.2.1:4317", ["log.otlpEndpoint", "remove this value"]),
        ("csi.frontend=nbd", ["csi.frontend", "set this value to 'auto'"]),
        ("disks.a.devices[0]=sdb", ["devices", "^/dev/"]),
        ("disks.a.devices[0]=/dev/**", ["devices", "/dev/**"]),
        ("disks.a.device=/dev/sdb", ["'device'", "nodeSelector"]),
        ("recurringJobs.a.cron=@daily", ["recurringJobs.a: there is no field 'cron'", "schedule,"]),
        ("backupTargets.a.readOnly=true", ["backupTargets.a", "'url' is required"]),
        ("backupTargets.default.url=s3://a@r/,backupTarget.url=s3://b@r/", ["backupTarget.url", "remove backupTarget"]),
        ("extraEnv[0].name=POD_IP", ["extraEnv", "'POD_IP' is already set"]),
        (r"podLabels.app\.kubernetes\.io/name=x", ["podLabels", "use another label"]),
        ("ui.enabled=true,ui.ingress.enabled=true", ["ui.ingress.enabled", "needs ui.tlsSecret"]),
        ("ui.enabled=true,ui.ingress.enabled=true,ui.tlsSecret=ui", ["ui.ingress.enabled", "needs ui.ingress.host"]),
    ] {
        let error = helm(None, &format!("template addax ./deploy --set {values}")).unwrap_err().to_string();
        let (_, output) = error.split_once('\n').unwrap();
        assert!(expected.iter().all(|words| output.contains(words)), "{error}");
    }
}

/// Helm lists the allowed keys only for `propertyNames`, and names the parent only for `additionalProperties`.
#[test]
#[ignore = "needs ADDAX_BIN_DIR"]
fn the_schema_lists_the_keys_of_every_object() {
    let text = std::fs::read_to_string(format!("{ROOT}/deploy/values.schema.json")).unwrap();
    let mut pending: Vec<Value> = vec![serde_json::from_str(&text).unwrap()];
    while let Some(schema) = pending.pop() {
        let Some(properties) = schema["properties"].as_object() else { continue };
        let names = &schema["propertyNames"]["enum"];
        assert!(properties.keys().all(|name| contains(names, name.as_str())), "{names}");
        assert_eq!(names.as_array().unwrap().len(), properties.len(), "{names}");
        assert_eq!(schema["additionalProperties"], false, "{names}");
        pending.extend(properties.values().cloned());
    }
}

#[test]
#[ignore = "needs ADDAX_BIN_DIR"]
fn gitops_tools_keep_the_namespace_and_the_definitions() {
    let text = std::fs::read_to_string(format!("{ROOT}/deploy/namespace.yaml")).unwrap();
    let namespace: Value = serde_saphyr::from_str(&text).unwrap();
    let keep = &namespace["metadata"]["annotations"];
    assert_eq!(keep["argocd.argoproj.io/sync-options"], "Prune=false,Delete=false");
    assert_eq!(keep["kustomize.toolkit.fluxcd.io/prune"], "disabled");
    assert!(addax_api::crds().iter().all(|crd| json!(crd.metadata.annotations) == *keep));
}
