//! The redrive form, which the page of messages shows and the redrive reads.

use super::exchange::Request;

/// The choices in the form, and why they were rejected.
#[derive(Default)]
pub struct Form {
    pub scope: String,
    pub to: String,
    pub topic: String,
    pub selected: Vec<String>,
    pub problem: Option<String>,
}

impl Form {
    pub fn new(request: &Request) -> Self {
        Self {
            scope: request.field("scope").into(),
            to: request.field("to").into(),
            topic: request.field("topic").trim().into(),
            selected: request.form.keys().filter_map(|key| key.strip_prefix("selected.")).map(str::to_owned).collect(),
            problem: None,
        }
    }

    pub fn is_selected(&self, message_id: &str) -> bool {
        self.selected.iter().any(|id| id == message_id)
    }
}
