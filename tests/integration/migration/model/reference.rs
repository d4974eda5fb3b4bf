//! What each subscription must deliver. A project that does not move gets every message too, and its deliveries are the answer.

use std::collections::{BTreeMap, BTreeSet};

use apache_avro::reader::datum::GenericDatumReader;
use landline::api::proto::pubsub::PubsubMessage;
use serde_json::{Value, json};

use super::{
    Side,
    features::{Project, SUBSCRIPTIONS, TOPICS},
};
use crate::fixture::{Api, rest};

pub const PROJECT: &str = "reference";
/// The attributes that a service or the mirror adds, and one that is only there for its size.
const IGNORED: [&str; 5] = ["googclient_", "CloudPubSubDeadLetter", "landline-mirror", "ordering_key", "padding"];

/// The binary encoding of a record with this text, in any [revision](super::features::revision).
pub fn encode(text: &str) -> Vec<u8> {
    [&[2 * u8::try_from(text.len()).unwrap()], text.as_bytes(), b"\x02\x0avalue"].concat()
}

pub fn text_of(data: &[u8]) -> String {
    String::from_utf8(data[1..=usize::from(data[0] / 2)].to_vec()).unwrap()
}

/// A message as a subscriber understands it.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct Content {
    pub text: String,
    /// The record, decoded with the revision that the message names. Without one, the bytes.
    record: String,
    attributes: BTreeMap<String, String>,
}

pub struct Reference {
    pub api: Api,
    /// The definitions by side, schema and revision ID. The reference has no side.
    definitions: BTreeMap<(Option<Side>, String, String), apache_avro::Schema>,
    expected: BTreeMap<(&'static str, Content), usize>,
    /// The IDs under which each content was processed.
    processed: BTreeMap<(&'static str, Content), BTreeSet<(Side, String)>>,
    /// The texts that may arrive with another schema revision.
    relabelled: BTreeSet<String>,
    /// The texts that reached an operator as dead letters, instead of their subscriber.
    pub given_up: BTreeSet<(String, String)>,
}

impl Reference {
    pub fn new(api: Api) -> Self {
        Self {
            api,
            definitions: BTreeMap::new(),
            expected: BTreeMap::new(),
            processed: BTreeMap::new(),
            relabelled: BTreeSet::new(),
            given_up: BTreeSet::new(),
        }
    }

    /// The same resources with pull subscriptions that fail and delay no message. The model decides which publishes are duplicates.
    pub fn resources(project: &Project) -> Value {
        let mut resources = project.resources.clone();
        for subscription in resources["subscriptions"].as_array_mut().unwrap() {
            let fields = subscription.as_object_mut().unwrap();
            fields.retain(|field, _| !["deadLetterPolicy", "bigqueryConfig", "cloudStorageConfig"].contains(&field.as_str()));
        }
        let text = resources.to_string().replace("\"projects/shop/", &format!("\"projects/{PROJECT}/"));
        serde_json::from_str(&text.replace("landline-deduplicate-", "unused-").replace("landline-deliver-", "unused-")).unwrap()
    }

    /// Reads the schema revisions of a side, or of the reference.
    pub async fn learn_revisions(&mut self, side: Option<(Side, &Api)>) {
        let api = side.map_or(&self.api, |(_, api)| api);
        for schema in TOPICS.map(|id| api.schema(id)) {
            let list = rest::get(api.address(), &format!("/v1/{schema}:listRevisions?view=FULL")).await.success();
            for revision in list["schemas"].as_array().unwrap() {
                let key = (side.map(|(side, _)| side), schema.clone(), revision["revisionId"].as_str().unwrap().to_owned());
                self.definitions.insert(key, apache_avro::Schema::parse_str(revision["definition"].as_str().unwrap()).unwrap());
            }
        }
    }

    /// A subscriber knows the revisions of its own side. The reference also gets attributes that were received on either side.
    fn decode(&self, side: Option<Side>, message: &PubsubMessage) -> Content {
        let attribute = |key: &str| message.attributes.get(key).cloned();
        let record = match attribute("googclient_schemaname").zip(attribute("googclient_schemarevisionid")) {
            Some((schema, id)) => {
                let mut known = self.definitions.iter().filter(|((own, ..), _)| side.is_none() || *own == side);
                match known.find(|((_, own_schema, own_id), _)| (own_schema, own_id) == (&schema, &id)) {
                    Some((_, definition)) => {
                        let record =
                            GenericDatumReader::builder(definition).build().unwrap().read_value(&mut &message.data[..]).unwrap();
                        json!([schema.rsplit('/').next(), Value::try_from(record).unwrap()]).to_string()
                    }
                    None => format!("unknown revision {schema}@{id}"),
                }
            }
            None => message.data.escape_ascii().to_string(),
        };
        let attributes = message.attributes.clone().into_iter();
        let attributes = attributes.filter(|(key, _)| !IGNORED.iter().any(|prefix| key.starts_with(prefix))).collect();
        self.comparable(Content { text: text_of(&message.data), record, attributes })
    }

    fn comparable(&self, content: Content) -> Content {
        if self.relabelled.contains(&content.text) { Content { record: String::new(), ..content } } else { content }
    }

    /// Compares these messages without their records. Must be called before [`drain`](Self::drain).
    pub fn ignore_revisions_of(&mut self, texts: impl IntoIterator<Item = String>) {
        self.relabelled.extend(texts);
        for ((subscription, content), ids) in std::mem::take(&mut self.processed) {
            let content = self.comparable(content);
            self.processed.entry((subscription, content)).or_default().extend(ids);
        }
    }

    pub fn process(&mut self, subscription: &'static str, side: Side, message: &PubsubMessage) {
        let content = self.decode(Some(side), message);
        self.processed.entry((subscription, content)).or_default().insert((side, message.message_id.clone()));
    }

    /// Receives everything that the reference has been sent.
    pub async fn drain(&mut self) {
        for (subscription, _) in SUBSCRIPTIONS {
            let name = self.api.subscription(subscription);
            loop {
                let received = self.api.pull_now(&name, 1000).await;
                if received.is_empty() {
                    break;
                }
                for one in &received {
                    *self.expected.entry((subscription, self.decode(None, &one.message))).or_default() += 1;
                }
                self.api.ack(&name, &received).await;
            }
        }
    }

    /// What was processed although the reference has no such message.
    pub fn changed(&self) -> Vec<&(&'static str, Content)> {
        self.processed.keys().filter(|key| !self.expected.contains_key(key)).collect()
    }

    pub fn missing(&self) -> Vec<&(&'static str, Content)> {
        let deliveries = |key| self.processed.get(key).map_or(0, BTreeSet::len);
        let missing = self.expected.iter().filter(|(key, count)| deliveries(*key) < **count).map(|(key, _)| key);
        missing.filter(|(id, content)| !self.given_up.contains(&((*id).to_owned(), content.text.clone()))).collect()
    }

    pub fn deliveries(&self) -> usize {
        self.expected.values().sum()
    }

    pub fn duplicates(&self) -> usize {
        self.processed.iter().map(|(key, ids)| ids.len().saturating_sub(self.expected[key])).sum()
    }
}
