//! Custom roles in the policy file.

use std::{fs, process::Command};

use serde_json::{Value, json};
use tonic::Code;

use super::{Caller, PUBLISHER, Security};
use crate::{
    fixture::{
        Backend,
        node::binary,
        rest,
        wait::{SOON, eventually},
    },
    for_every_backend, for_one_backend,
};

for_every_backend!(
    #[before_commit(Embedded)]
    a_custom_role_follows_the_policy_file
);
for_one_backend!(import_names_custom_roles_and_apply_binds_them);

const ROLE: &str = "projects/p1/roles/shipper";
const TOPIC: &str = "projects/p1/topics/orders";

fn bindings(role: &str, name: &str) -> Value {
    json!([{"role": role, "members": [format!("serviceAccount:{name}@p1.example")]}])
}

/// Writes a policy file with these roles, and a preload file that binds [`ROLE`]. Returns the path of the second.
fn prepare(security: &Security, roles: &Value) -> String {
    security.write_policy(&json!({"roles": roles, "projects": {"p1": bindings("roles/pubsub.admin", "admin")}}));
    let preload = json!({"topics": [{"name": TOPIC}], "policies": [{"resource": TOPIC, "bindings": bindings(ROLE, "nobody")}]});
    fs::write(security.path("preload.json"), preload.to_string()).unwrap();
    security.path("preload.json").display().to_string()
}

async fn a_custom_role_follows_the_policy_file(backend: Backend) {
    let (security, roles) = (Security::new(), json!({ROLE: ["pubsub.topics.publish"]}));
    let fixture = security.start(backend, &[("PRELOAD_FILE", &prepare(&security, &roles))]).await;
    let [admin, shipper] = ["admin", "nobody"].map(|name| Caller::new(&fixture, Some(security.token(name))));
    let publish =
        async || shipper.code(&format!("{PUBLISHER}.Publish"), json!({"topic": TOPIC, "messages": [{"data": "eA=="}]})).await;
    let set = async |bindings: Value| {
        admin.code("google.iam.v1.IAMPolicy.SetIamPolicy", json!({"resource": TOPIC, "policy": {"bindings": bindings}})).await
    };
    assert_eq!(publish().await, Code::Ok);
    assert_eq!(shipper.code(&format!("{PUBLISHER}.GetTopic"), json!({"topic": TOPIC})).await, Code::PermissionDenied);
    assert_eq!(set(bindings("projects/p1/roles/other", "nobody")).await, Code::InvalidArgument);

    prepare(&security, &json!({}));
    eventually("the removed role grants nothing", SOON, async || publish().await == Code::PermissionDenied).await;
    assert_eq!(set(json!([bindings(ROLE, "nobody")[0], bindings("roles/pubsub.viewer", "nobody")[0]])).await, Code::Ok);
    assert_eq!(shipper.code(&format!("{PUBLISHER}.GetTopic"), json!({"topic": TOPIC})).await, Code::Ok);
    assert_eq!(set(json!([])).await, Code::Ok);
    assert_eq!(set(bindings(ROLE, "nobody")).await, Code::InvalidArgument);

    prepare(&security, &roles);
    eventually("the role can be bound again", SOON, async || set(bindings(ROLE, "nobody")).await == Code::Ok).await;
    eventually("the role grants again", SOON, async || publish().await == Code::Ok).await;
}

async fn import_names_custom_roles_and_apply_binds_them(backend: Backend) {
    let (security, renamed) = (Security::new(), "projects/p2/roles/shipper");
    let preload = prepare(&security, &json!({ROLE: [], renamed: []}));
    let fixture = security.start(backend, &[("AUTH", "off"), ("PRELOAD_FILE", &preload)]).await;
    let address = fixture.nodes[0].address;
    let run = |line: String| Command::new(binary()).args(line.split(' ')).current_dir(security.folder.path()).output().unwrap();
    let import = run(format!("import --from {address} --project p1=p2"));
    let report = String::from_utf8_lossy(&import.stderr);
    assert!(report.contains(&format!("custom role: {renamed}: define it")) && !report.contains("rejected:"), "{report}");
    fs::write(security.path("imported.json"), &import.stdout).unwrap();
    let apply = run(format!("apply -f imported.json --endpoint {address}"));
    assert!(apply.status.success(), "{apply:?}");
    let policy = rest::get(address, "/v1/projects/p2/topics/orders:getIamPolicy").await.success();
    assert_eq!(policy["bindings"], bindings(renamed, "nobody"));
}
