//! A response together with its JSON, so that `--json` also prints the fields of a later release.

use serde::{
    Deserialize, Deserializer,
    de::{DeserializeOwned, Error},
};
use serde_json::Value;

pub(super) struct Verbatim<T> {
    pub parsed: T,
    pub json: Value,
}

impl<T> Verbatim<T> {
    pub fn map<U>(self, convert: impl FnOnce(T) -> U) -> Verbatim<U> {
        Verbatim { parsed: convert(self.parsed), json: self.json }
    }

    /// The JSON on one line, or else the lines of `render`.
    pub fn lines(&self, as_json: bool, render: impl FnOnce(&T) -> Vec<String>) -> Vec<String> {
        if as_json { vec![self.json.to_string()] } else { render(&self.parsed) }
    }
}

impl<'de, T: DeserializeOwned> Deserialize<'de> for Verbatim<T> {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let json = Value::deserialize(deserializer)?;
        Ok(Self { parsed: T::deserialize(&json).map_err(D::Error::custom)?, json })
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use serde_json::{from_value, json};

    use super::Verbatim;
    use crate::admin::responses::{Storage, TailEvent};

    #[test]
    fn fields_and_events_of_a_later_release_are_no_error() {
        let response = json!({"storage": [], "may_list": true, "later": 1});
        let storage: Verbatim<Storage> = from_value(response.clone()).unwrap();
        assert_eq!(storage.lines(true, |_| Vec::new()), [response.to_string()]);

        let event: TailEvent = from_value(json!({"type": "later", "count": 1})).unwrap();
        assert!(matches!(event, TailEvent::Heartbeat));
    }

    #[test]
    fn a_missing_figure_is_an_error_and_not_zero() {
        let response = json!({"storage": [{"project": "shop", "holders": [], "unmeasured": 0}], "may_list": true});
        let error = from_value::<Verbatim<Storage>>(response).err().unwrap();
        assert_eq!(error.to_string(), "missing field `omitted`");
    }
}
