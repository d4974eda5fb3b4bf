//! One table of callers, changes and results, which holds through every interface that can make the change.

use serde_json::{Value, json};

use self::{Change::*, Interface::*, Outcome::*};
use super::{
    Caller, PUBLISHER, SUBSCRIBER,
    site::{Site, binding, policy, send},
};
use crate::{
    fixture::{Backend, eventually, wait::SOON},
    for_every_backend, for_one_backend,
};

for_every_backend!(
    #[before_commit(Embedded)]
    a_change_has_the_same_result_through_every_interface
);
for_one_backend!(a_topic_returns_without_the_subscription_that_would_block_it);

#[derive(Debug, Clone, Copy, PartialEq)]
enum Interface {
    Grpc,
    Rest,
    Console,
    Undo,
    Restore,
}

#[derive(Debug, Clone, PartialEq)]
enum Outcome {
    Allowed,
    Denied,
    OverQuota,
    Other(String),
}

#[derive(Debug)]
enum Change {
    /// With these fields.
    Create(Value),
    /// From the first fields to the second, with this mask.
    Update(Value, Value, &'static str),
    /// Of a resource with these fields.
    Delete(Value),
    /// Of a subscription with these fields, to this snapshot.
    Seek(Value, &'static str),
    /// The undo of a detach of a subscription with these fields.
    Reattach(Value),
}

struct Row {
    caller: &'static str,
    /// As in `p1/topics`.
    collection: &'static str,
    change: Change,
    outcome: Outcome,
}

const SCHEMA: &str = r#"{"type": "record", "name": "Empty", "fields": []}"#;
/// An undo does not reveal a change that the caller could not have made.
const DENIALS: [&str; 4] = ["denied", "You do not have", "AUTH_ADMINS", "No such change"];
const ACCOUNT: &str = "push@p1.example";

/// The callers have their usual roles in `p1`, where `nobody` manages only topics. `admin` is also an editor of `hidden`, of `full`,
/// which is at its quota for stored bytes, and of `counted`, which may have no more resources. It may act as [`ACCOUNT`].
fn table() -> Vec<Row> {
    let on = |topic: &str| json!({"topic": format!("projects/{topic}")});
    let own = || on("p1/topics/orders");
    let foreign = || on("hidden/topics/hidden-topic");
    let with = |mut fields: Value, field: &str, value: Value| {
        fields[field] = value;
        fields
    };

    let policy = json!({"deadLetterTopic": "projects/hidden/topics/hidden-topic", "maxDeliveryAttempts": 5});
    let dead_letters = || with(own(), "deadLetterPolicy", policy.clone());
    let attempts = || json!({"deadLetterPolicy": {"maxDeliveryAttempts": 6}});
    // The topic has no messages, so nothing is sent.
    let push = |path: &str| json!({"pushEndpoint": format!("https://push.invalid/{path}")});
    let signed = || with(own(), "pushConfig", with(push("a"), "oidcToken", json!({"serviceAccountEmail": ACCOUNT})));
    let moved = || json!({"pushConfig": push("b")});
    let labels = || json!({"labels": {"team": "shop"}});
    let expiry = || json!({"labels": {"landline-expire-after": "10m", "landline-expire-prefix": "pod-"}});
    let validated = || json!({"schemaSettings": {"schema": "projects/hidden/schemas/empty", "encoding": "JSON"}});
    let schema = || json!({"type": "AVRO", "definition": SCHEMA});
    let of = |subscription: &str| json!({"subscription": format!("projects/{subscription}")});

    let rows = [
        ("editor", "p1/topics", Create(json!({})), Allowed),
        ("viewer", "p1/topics", Create(json!({})), Denied),
        ("rival", "p1/topics", Create(json!({})), Denied),
        ("admin", "p1/topics", Create(validated()), Allowed),
        ("editor", "p1/topics", Create(validated()), Denied),
        ("editor", "p1/topics", Create(expiry()), Allowed),
        ("nobody", "p1/topics", Create(labels()), Allowed),
        ("nobody", "p1/topics", Create(expiry()), Denied),
        ("root", "p1/topics", Create(with(validated(), "labels", expiry()["labels"].take())), Allowed),
        ("nobody", "p1/topics", Update(json!({}), labels(), "labels"), Allowed),
        ("viewer", "p1/topics", Update(json!({}), labels(), "labels"), Denied),
        ("editor", "p1/topics", Update(json!({}), expiry(), "labels"), Allowed),
        ("nobody", "p1/topics", Update(json!({}), expiry(), "labels"), Denied),
        ("admin", "p1/topics", Update(json!({}), validated(), "schemaSettings"), Allowed),
        ("editor", "p1/topics", Update(json!({}), validated(), "schemaSettings"), Denied),
        ("editor", "p1/topics", Update(validated(), labels(), "labels"), Allowed),
        ("editor", "p1/topics", Delete(json!({})), Allowed),
        ("publisher", "p1/topics", Delete(json!({})), Denied),
        ("editor", "p1/subscriptions", Create(own()), Allowed),
        ("subscriber", "p1/subscriptions", Create(own()), Denied),
        ("admin", "p1/subscriptions", Create(foreign()), Allowed),
        ("editor", "p1/subscriptions", Create(foreign()), Denied),
        ("rival", "p1/subscriptions", Create(foreign()), Denied),
        ("admin", "p1/subscriptions", Create(dead_letters()), Allowed),
        ("editor", "p1/subscriptions", Create(dead_letters()), Denied),
        ("admin", "p1/subscriptions", Create(signed()), Allowed),
        ("editor", "p1/subscriptions", Create(signed()), Denied),
        ("root", "p1/subscriptions", Create(with(signed(), "deadLetterPolicy", policy.clone())), Allowed),
        ("password", "p1/subscriptions", Create(with(signed(), "deadLetterPolicy", policy.clone())), Allowed),
        ("editor", "p1/subscriptions", Update(dead_letters(), labels(), "labels"), Allowed),
        ("editor", "p1/subscriptions", Update(signed(), labels(), "labels"), Allowed),
        ("subscriber", "p1/subscriptions", Update(own(), labels(), "labels"), Denied),
        ("admin", "p1/subscriptions", Update(own(), dead_letters(), "deadLetterPolicy"), Allowed),
        ("editor", "p1/subscriptions", Update(own(), dead_letters(), "deadLetterPolicy"), Denied),
        ("editor", "p1/subscriptions", Update(dead_letters(), attempts(), "deadLetterPolicy.maxDeliveryAttempts"), Allowed),
        ("admin", "p1/subscriptions", Update(own(), signed(), "pushConfig"), Allowed),
        ("editor", "p1/subscriptions", Update(own(), signed(), "pushConfig"), Denied),
        ("admin", "p1/subscriptions", Update(signed(), moved(), "pushConfig.pushEndpoint"), Allowed),
        ("editor", "p1/subscriptions", Update(signed(), moved(), "pushConfig.pushEndpoint"), Denied),
        ("editor", "p1/subscriptions", Delete(own()), Allowed),
        ("subscriber", "p1/subscriptions", Delete(own()), Denied),
        ("editor", "p1/subscriptions", Reattach(with(signed(), "deadLetterPolicy", policy.clone())), Allowed),
        ("editor", "p1/subscriptions", Reattach(foreign()), Denied),
        ("subscriber", "p1/subscriptions", Seek(own(), "projects/p1/snapshots/kept"), Allowed),
        ("subscriber", "p1/subscriptions", Seek(own(), "projects/hidden/snapshots/kept"), Denied),
        ("viewer", "p1/subscriptions", Seek(own(), "projects/p1/snapshots/kept"), Denied),
        ("editor", "p1/snapshots", Create(of("p1/subscriptions/billing")), Allowed),
        ("subscriber", "p1/snapshots", Create(of("p1/subscriptions/billing")), Denied),
        ("admin", "p1/snapshots", Create(of("hidden/subscriptions/hidden-queue")), Allowed),
        ("editor", "p1/snapshots", Create(of("hidden/subscriptions/hidden-queue")), Denied),
        ("editor", "p1/snapshots", Delete(of("p1/subscriptions/billing")), Allowed),
        ("subscriber", "p1/snapshots", Delete(of("p1/subscriptions/billing")), Denied),
        ("editor", "p1/schemas", Create(schema()), Allowed),
        ("viewer", "p1/schemas", Create(schema()), Denied),
        ("admin", "counted/topics", Create(json!({})), OverQuota),
        ("root", "counted/topics", Create(json!({})), OverQuota),
        ("password", "counted/topics", Create(json!({})), Allowed),
        ("admin", "counted/subscriptions", Create(own()), OverQuota),
        ("root", "counted/subscriptions", Create(own()), OverQuota),
        ("password", "counted/subscriptions", Create(own()), Allowed),
        ("admin", "counted/subscriptions", Reattach(own()), Allowed),
        ("admin", "full/topics", Create(json!({})), Allowed),
        ("root", "full/subscriptions", Create(on("full/topics/idle")), Allowed),
        ("admin", "full/subscriptions", Create(own()), OverQuota),
        ("root", "full/subscriptions", Create(own()), OverQuota),
        ("password", "full/subscriptions", Create(own()), OverQuota),
        ("admin", "full/subscriptions", Reattach(own()), OverQuota),
        ("admin", "full/subscriptions", Reattach(on("full/topics/idle")), Allowed),
        ("admin", "full/snapshots", Create(of("full/subscriptions/idle")), Allowed),
        ("admin", "full/snapshots", Create(of("p1/subscriptions/billing")), OverQuota),
        ("password", "full/snapshots", Create(of("p1/subscriptions/billing")), OverQuota),
    ];
    rows.into_iter().map(|(caller, collection, change, outcome)| Row { caller, collection, change, outcome }).collect()
}

impl Row {
    /// The row's outcome, and the only exceptions.
    fn expected(&self, interface: Interface) -> Outcome {
        match (interface, &self.change) {
            // A restore is for `AUTH_ADMINS` and the password.
            (Restore, _) if !["root", "password"].contains(&self.caller) => Denied,
            // The form sends a whole dead-letter policy, and so sets its topic again.
            (Console, Update(_, _, "deadLetterPolicy.maxDeliveryAttempts")) => Denied,
            _ => self.outcome.clone(),
        }
    }

    fn interfaces(&self) -> Vec<Interface> {
        let mut interfaces = match (&self.change, self.kind()) {
            (Create(_), "topics" | "subscriptions") => vec![Grpc, Rest, Console, Undo, Restore],
            (Reattach(_), _) => vec![Undo],
            _ => vec![Grpc, Rest, Console],
        };
        interfaces.retain(|interface| self.caller != "password" || ![Grpc, Rest].contains(interface));
        interfaces
    }

    fn kind(&self) -> &'static str {
        self.collection.split_once('/').unwrap().1
    }
}

/// A row through one interface, on a resource of its own.
struct Case<'a> {
    site: &'a Site,
    row: &'a Row,
    interface: Interface,
    id: String,
}

impl Case<'_> {
    fn path(&self) -> String {
        format!("{}/{}", self.row.collection, self.id)
    }

    async fn create_if_needed(&self) {
        let fields = match &self.row.change {
            Create(_) if ![Undo, Restore].contains(&self.interface) => return,
            Create(fields) | Update(fields, ..) | Delete(fields) | Seek(fields, _) | Reattach(fields) => fields,
        };
        self.site.as_root(&format!("PUT {}", self.path()), fields.clone()).await;
    }

    /// Has the accident that an undo or a restore reverses.
    async fn remove_if_needed(&self) {
        match (&self.row.change, self.interface) {
            (Reattach(_), _) => self.site.as_root(&format!("POST {}:detach", self.path()), json!({})).await,
            (_, Undo | Restore) => self.site.as_root(&format!("DELETE {}", self.path()), Value::Null).await,
            _ => {}
        }
    }

    async fn read(&self) -> (u16, String) {
        self.rest("root", "GET", &self.path(), &Value::Null).await
    }

    async fn rest(&self, caller: &str, method: &str, path: &str, body: &Value) -> (u16, String) {
        let url = format!("http://{}/v1/projects/{path}", self.site.fixture.nodes[0].address);
        let body = if body.is_null() { String::new() } else { body.to_string() };
        send(self.site.request(caller, method.parse().unwrap(), &url).body(body)).await
    }

    /// An allowed change must have an effect on the resource, and a rejected change none.
    async fn run(&self) -> Outcome {
        let before = self.read().await;
        let result = self.request().await;
        let has_effect = self.read().await != before;

        match result {
            Ok(()) if has_effect || matches!(self.row.change, Seek(..)) => Allowed,
            Err(text) if !has_effect && text.contains("quota") => OverQuota,
            Err(text) if !has_effect && DENIALS.iter().any(|part| text.contains(part)) => Denied,
            result => Other(format!("{result:?}, with an effect: {has_effect}")),
        }
    }

    async fn request(&self) -> Result<(), String> {
        let (site, caller) = (self.site, self.row.caller);
        let name = format!("projects/{}", self.path());
        let (status, text) = match self.interface {
            Grpc => {
                let (method, request) = self.rpc(&name);
                let result = Caller::new(&site.fixture, Some(site.security.token(caller))).call(&method, request).await;
                return result.map(drop).map_err(|status| status.message().to_owned());
            }
            Rest => {
                let (method, path, body) = self.rest_call();
                self.rest(caller, method, &path, &body).await
            }
            Console => {
                let (path, form) = self.form(&name);
                site.post(caller, &path, &form).await
            }
            Undo => site.post(caller, "/api/v1/undo", &json!({"name": name}).to_string()).await,
            Restore => {
                let credentials =
                    if caller == "password" { "--password-file password" } else { &format!("--key-file {caller}.json") };
                let (code, output) = site.run(&format!("restore archive --only {name} --admin {} {credentials}", site.admin));
                return if code == 0 { Ok(()) } else { Err(output) };
            }
        };
        if status == 200 { Ok(()) } else { Err(text) }
    }

    fn rpc(&self, name: &str) -> (String, Value) {
        let (service, noun, field) = match self.row.kind() {
            "topics" => (PUBLISHER, "Topic", "topic"),
            "subscriptions" => (SUBSCRIBER, "Subscription", "subscription"),
            "snapshots" => (SUBSCRIBER, "Snapshot", "snapshot"),
            _ => ("google.pubsub.v1.SchemaService", "Schema", "schema"),
        };
        let named = |fields: &Value| {
            let mut fields = fields.clone();
            fields["name"] = json!(name);
            fields
        };

        let (method, request) = match &self.row.change {
            Create(fields) if field == "schema" => {
                let parent = name.split("/schemas/").next();
                ("CreateSchema".into(), json!({"parent": parent, "schemaId": self.id, "schema": fields}))
            }
            Create(fields) => (format!("Create{noun}"), named(fields)),
            Update(_, fields, mask) => (format!("Update{noun}"), json!({field: named(fields), "updateMask": mask})),
            Delete(_) => (format!("Delete{noun}"), json!({field: name})),
            Seek(_, snapshot) => ("Seek".into(), json!({"subscription": name, "snapshot": snapshot})),
            Reattach(_) => unreachable!(),
        };
        (format!("{service}.{method}"), request)
    }

    fn rest_call(&self) -> (&'static str, String, Value) {
        let (kind, path) = (self.row.kind(), self.path());
        match &self.row.change {
            Create(fields) if kind == "schemas" => {
                ("POST", format!("{}?schemaId={}", self.row.collection, self.id), fields.clone())
            }
            Create(fields) => ("PUT", path, fields.clone()),
            Update(_, fields, mask) => ("PATCH", path, json!({kind.trim_end_matches('s'): fields, "updateMask": mask})),
            Delete(_) => ("DELETE", path, Value::Null),
            Seek(_, snapshot) => ("POST", format!("{path}:seek"), json!({"snapshot": snapshot})),
            Reattach(_) => unreachable!(),
        }
    }

    /// The path and the body.
    fn form(&self, name: &str) -> (String, String) {
        let ((project, kind), id) = (self.row.collection.split_once('/').unwrap(), &self.id);
        let page = format!("/{kind}/{project}/{id}");
        match &self.row.change {
            Create(fields) if kind == "snapshots" => {
                let source: Vec<_> = fields["subscription"].as_str().unwrap().split('/').collect();
                (format!("/subscriptions/{}/{}/snapshot", source[1], source[3]), format!("snapshot={name}"))
            }
            Create(fields) => (format!("/{kind}/new"), format!("project={project}&id={id}&{}", form_of(fields))),
            Update(_, fields, _) => (format!("{page}/edit"), form_of(fields)),
            Delete(_) => (format!("{page}/delete"), format!("confirm={id}&sure=yes")),
            Seek(_, snapshot) => (format!("{page}/seek"), format!("snapshot={snapshot}&sure=yes")),
            Reattach(_) => unreachable!(),
        }
    }
}

/// The fields of the API under the names that they have in the console's forms.
fn form_of(fields: &Value) -> String {
    let names = [
        ("/topic", "topic"),
        ("/definition", "definition"),
        ("/schemaSettings/schema", "schema"),
        ("/deadLetterPolicy/deadLetterTopic", "dead_letter_topic"),
        ("/deadLetterPolicy/maxDeliveryAttempts", "max_delivery_attempts"),
        ("/pushConfig/pushEndpoint", "push_endpoint"),
        ("/pushConfig/oidcToken/serviceAccountEmail", "service_account"),
        ("/labels", "labels"),
    ];
    let text = |value: &Value| match value {
        Value::String(text) => text.clone(),
        Value::Object(labels) => labels.iter().map(|(key, value)| [key, "=", value.as_str().unwrap(), "\n"].concat()).collect(),
        number => number.to_string(),
    };

    let pairs = names.into_iter().filter_map(|(pointer, name)| Some((name, text(fields.pointer(pointer)?))));
    form_urlencoded::Serializer::new(String::new()).extend_pairs(pairs).finish()
}

/// Sets the roles and the quotas that [`table`] describes, and waits until the nodes of the API and the admin port apply them.
async fn restrict(site: &Site) {
    let mut policy = policy();
    policy["roles"] =
        json!({"projects/p1/roles/topics": (["create", "update", "delete"].map(|verb| format!("pubsub.topics.{verb}")))});
    let grant = |role: &str, name: &str| json!({"role": role, "members": binding("viewer", name)["members"]});
    policy["projects"]["p1"].as_array_mut().unwrap().push(grant("projects/p1/roles/topics", "nobody"));
    policy["projects"]["hidden"].as_array_mut().unwrap().push(binding("editor", "admin"));
    for project in ["full", "counted"] {
        policy["projects"][project] = json!([binding("editor", "admin")]);
    }
    policy["serviceAccounts"] = json!({ACCOUNT: [grant("roles/iam.serviceAccountUser", "admin")]});
    policy["quotas"] = json!({"full": {"stored_bytes": "10kB"}, "counted": {"topics": 1, "subscriptions": 1}});
    site.security.write_policy(&policy);

    eventually("the quota", SOON, async || {
        site.rest("admin", "POST full/topics/filled:publish", json!({"messages": [{"data": "eA=="}]})).await == 429
            && site.post("admin", "/topics/full/filled/publish", "data=x").await.0 == 429
    })
    .await;
}

async fn start(backend: Backend) -> Site {
    let preload = "p1,orders:billing;hidden,hidden-topic:hidden-queue;full,filled:filled,idle:idle;counted,first:first";
    let site = Site::start(backend, &[("UNDO_WINDOW", "1h"), ("PRELOAD", preload)]).await;
    site.as_root("POST full/topics/filled:publish", json!({"messages": [{"data": "A".repeat(40_000)}]})).await;
    site
}

async fn a_change_has_the_same_result_through_every_interface(backend: Backend) {
    let site = start(backend).await;
    site.as_root("POST hidden/schemas?schemaId=empty", json!({"type": "AVRO", "definition": SCHEMA})).await;
    for project in ["p1", "hidden"] {
        site.as_root(&format!("PUT {project}/snapshots/kept"), json!({"subscription": "projects/p1/subscriptions/billing"}))
            .await;
    }

    let table = table();
    let mut cases = Vec::new();
    for (number, row) in table.iter().enumerate() {
        for interface in row.interfaces() {
            let case = Case { site: &site, row, interface, id: format!("row{number}-{interface:?}") };
            case.create_if_needed().await;
            cases.push(case);
        }
    }
    assert_eq!(site.run_as("root", "backup --out archive").0, 0);
    for case in &cases {
        case.remove_if_needed().await;
    }
    restrict(&site).await;

    let mut differences = Vec::new();
    for case in &cases {
        let (Row { caller, collection, change, .. }, interface) = (case.row, case.interface);
        let (outcome, expected) = (case.run().await, case.row.expected(interface));
        if outcome != expected {
            differences.push(format!("{interface:?}: {caller} {collection} {change:?}: {outcome:?} instead of {expected:?}"));
        }
    }
    assert!(differences.is_empty(), "{}", differences.join("\n"));
}

async fn a_topic_returns_without_the_subscription_that_would_block_it(backend: Backend) {
    let site = start(backend).await;
    site.as_root("PUT full/subscriptions/copy", json!({"topic": "projects/p1/topics/orders"})).await;
    for path in ["full/subscriptions/copy", "p1/subscriptions/billing", "p1/topics/orders"] {
        site.as_root(&format!("DELETE {path}"), Value::Null).await;
    }
    restrict(&site).await;

    let (status, text) = site.post("root", "/api/v1/undo", &json!({"name": "p1/orders"}).to_string()).await;
    assert!(status == 200 && text.contains("projects/full/subscriptions/copy is not restored. Quota exceeded"), "{text}");
    assert_eq!(site.rest("root", "GET p1/subscriptions/billing", Value::Null).await, 200);
    assert_eq!(site.rest("root", "GET full/subscriptions/copy", Value::Null).await, 404);
}
