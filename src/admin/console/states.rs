//! The filter by state of subscription lists and diagrams.

use askama::Template;

use super::{context::Context, exchange::Failure, table};
use crate::{
    admin::diagnosis::survey::Survey,
    connector::{diagnosis::status::State, monitor::inventory::Item},
};

struct Choice {
    label: &'static str,
    count: usize,
    link: String,
    is_current: bool,
}

#[derive(Template)]
#[template(path = "states.html")]
pub struct StateFilter {
    pub chosen: Option<State>,
    choices: Vec<Choice>,
}

impl StateFilter {
    /// Counts `items` by state, and keeps those in the state that the query names.
    pub fn apply(context: &Context, path: &str, survey: &Survey, items: &mut Vec<Item>) -> Result<Self, Failure> {
        let invalid = || Failure::bad("The state must be error, warning, ok or unknown.");
        let parse = |text: &String| State::ALL.into_iter().find(|state| state.label() == text).ok_or_else(invalid);
        let mut query = context.request.query.clone();
        let chosen = query.remove("state").filter(|text| !text.is_empty()).as_ref().map(parse).transpose()?;
        let sort = query.get("sort").map(|sort| format!("&sort={}", super::names::segment(sort))).unwrap_or_default();
        let base = table::search_link(path, &query);
        let mut counts = [0; State::ALL.len()];
        items.iter().for_each(|item| counts[survey.state(item) as usize] += 1);
        let choice = |state: Option<State>| Choice {
            label: state.map_or("all", State::label),
            count: state.map_or(items.len(), |state| counts[state as usize]),
            link: format!("{base}state={}{sort}", state.map_or("", State::label)),
            is_current: state == chosen,
        };
        let mut choices: Vec<_> = [None].into_iter().chain(State::ALL.map(Some)).map(choice).collect();
        choices.retain(|choice| choice.label != State::Unknown.label() || choice.count > 0 || choice.is_current);
        items.retain(|item| chosen.is_none_or(|state| survey.state(item) == state));
        Ok(Self { chosen, choices })
    }

    /// The value of the `state` parameter.
    pub fn value(&self) -> &'static str {
        self.chosen.map_or("", State::label)
    }
}
