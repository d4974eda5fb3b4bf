//! Finds labels that were probably meant to turn a feature on, and that have no effect. No message quotes a value.

use crate::model::{
    labels::{FEATURES, Holder, Label, PREFIX, STATES},
    resource::Labels,
};

/// The most edits, other than the choice of separators, that count as a typo.
const MAX_EDITS: usize = 2;
/// A shorter name is within two edits of ordinary words, as `side` is of `site` and `size`, so only its separators can be wrong.
const MIN_LETTERS_FOR_EDITS: usize = 6;

/// Rejects the first such label that `before` lacks.
pub fn check_added(holder: Holder, before: &Labels, after: &Labels) -> Result<(), String> {
    warnings(holder, after.keys().filter(|key| !before.contains_key(*key))).into_iter().next().map_or(Ok(()), Err)
}

/// A warning for each such label.
pub fn warnings<'k>(holder: Holder, keys: impl IntoIterator<Item = &'k String>) -> Vec<String> {
    keys.into_iter().filter_map(|key| warning(holder, key)).collect()
}

/// With [`Holder::Any`], only the spelling is checked.
pub fn warning(holder: Holder, key: &str) -> Option<String> {
    let intended = nearest(key)?;
    let is_feature = FEATURES.iter().any(|label| label.name == intended.name);
    let place = match (holder, intended.holder) {
        (Holder::Subscription, Holder::Topic) if is_feature => Some("the topic"),
        (Holder::Topic, Holder::Subscription) if is_feature => Some("a subscription"),
        _ => None,
    };

    let remedy = match (intended.name, place) {
        (name, None) if name == key => return None,
        (name, Some(place)) if name == key => format!("set it on {place}"),
        (name, None) => format!("did you mean {name}?"),
        (name, Some(place)) => format!("did you mean {name}, on {place}?"),
    };
    Some(format!("the label {key} has no effect; {remedy}"))
}

fn nearest(key: &str) -> Option<&'static Label> {
    let letters = |label: &str| label.to_lowercase().replace(['-', '_'], "");
    let written = letters(key);

    let edits_to = |label: &'static Label| {
        let known = letters(label.name);
        let allowed = if label.name.len() < PREFIX.len() + MIN_LETTERS_FOR_EDITS { 0 } else { MAX_EDITS };
        let edits = (written.len().abs_diff(known.len()) <= allowed).then(|| strsim::damerau_levenshtein(&written, &known))?;
        (edits <= allowed).then_some((edits, label))
    };
    FEATURES.iter().chain(STATES).filter_map(edits_to).min_by_key(|(edits, _)| *edits).map(|(_, label)| label)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_near_miss_or_a_misplaced_label_has_a_remedy() {
        use Holder::{Any, Subscription, Topic};

        for (holder, key, expected) in [
            (Subscription, "landline-deliver_at", Some("did you mean landline-deliver-at?")),
            (Subscription, "Landline-DeliverAt", Some("did you mean landline-deliver-at?")),
            (Subscription, "landline_max_outstanding", Some("did you mean landline-max-outstanding?")),
            (Subscription, "landline-pause", Some("did you mean landline-paused?")),
            (Topic, "landline-dedupliacte-for", Some("did you mean landline-deduplicate-for?")),
            (Topic, "landline-incomplet", Some("did you mean landline-incomplete?")),
            (Topic, "landline-deliver-at", Some("set it on a subscription")),
            (Subscription, "landline-expire_after", Some("did you mean landline-expire-after, on the topic?")),
            (Any, "landline-deliver-at", None),
            (Topic, "landline-team", None),
            (Subscription, "landline-site", None),
            (Subscription, "paused", None),
        ] {
            let expected = expected.map(|remedy| format!("the label {key} has no effect; {remedy}"));
            assert_eq!(warning(holder, key), expected);
        }

        for label in FEATURES.iter().chain(STATES) {
            assert_eq!(warning(label.holder, label.name), None);
        }
    }
}
