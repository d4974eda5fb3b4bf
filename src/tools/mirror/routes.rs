//! The routes that are named on the command line or in a `--routes` file.

use std::path::Path;

use serde::Deserialize;

use super::{
    Options,
    error::{Error, Result},
    resource::is_name,
};
use crate::util::text_file;

/// One subscription and where its messages go.
#[derive(Debug, Clone, Default, PartialEq, Eq, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct Route {
    pub subscription: String,
    pub topic: String,
}

#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
struct Routes {
    routes: Vec<Route>,
}

pub(super) fn explicit(options: &Options) -> Result<Vec<Route>> {
    if options.subscription.len() != options.topic.len() {
        return Err(Error::UnpairedOptions { subscriptions: options.subscription.len(), topics: options.topic.len() });
    }

    let pairs = options.subscription.iter().cloned().zip(options.topic.iter().cloned());
    let mut routes: Vec<_> = pairs.map(|(subscription, topic)| Route { subscription, topic }).collect();
    if let Some(path) = &options.routes {
        routes.extend(read(path)?);
    }
    if routes.is_empty() {
        return Err(Error::NoRoutes);
    }

    for (index, Route { subscription, topic }) in routes.iter().enumerate() {
        check_name(subscription, "subscriptions")?;
        check_name(topic, "topics")?;
        if routes[..index].iter().any(|earlier| earlier.subscription == *subscription) {
            return Err(Error::DuplicateRoute(subscription.clone()));
        }
    }
    Ok(routes)
}

fn check_name(name: &str, collection: &'static str) -> Result<()> {
    if is_name(name, collection) { Ok(()) } else { Err(Error::InvalidName { name: name.to_owned(), collection }) }
}

fn read(path: &Path) -> Result<Vec<Route>> {
    let invalid = |cause: String| Error::RoutesFile { path: path.to_owned(), cause };
    let text = text_file::read_data(path).map_err(|error| invalid(error.to_string()))?;
    Ok(text_file::yaml::deserialize::<Routes>(&text).map_err(invalid)?.routes)
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use clap::Parser;

    use super::*;

    #[derive(Parser)]
    struct Line {
        #[command(flatten)]
        options: Options,
    }

    fn pairs(arguments: &[&str]) -> Result<Vec<Route>> {
        explicit(&Line::parse_from(["mirror", "--from", "a:1", "--to", "b:1"].iter().chain(arguments)).options)
    }

    #[test]
    fn pairs_come_from_the_command_line_and_from_a_file() {
        let folder = tempfile::tempdir().unwrap();
        let file = folder.path().join("routes.yaml");
        std::fs::write(&file, "routes:\n  - {subscription: projects/a/subscriptions/t, topic: projects/b/topics/t}\n").unwrap();
        let line = ["--subscription", "projects/a/subscriptions/s", "--topic", "projects/b/topics/s"];
        let both = pairs(&[&line[..], &["--routes", file.to_str().unwrap()]].concat()).unwrap();
        let names: Vec<_> = both.iter().map(|route| (route.subscription.as_str(), route.topic.as_str())).collect();
        let expected =
            [("projects/a/subscriptions/s", "projects/b/topics/s"), ("projects/a/subscriptions/t", "projects/b/topics/t")];
        assert_eq!(names, expected);
    }

    #[test]
    fn what_makes_no_pairs_is_refused() {
        let (subscription, topic) = ("projects/a/subscriptions/s", "projects/b/topics/s");
        for (line, why) in [
            (&[][..], "nothing to copy"),
            (&["--subscription", subscription][..], "there are 1 and 0"),
            (
                &["--subscription", "s", "--topic", topic][..],
                "\"s\" is not a valid name; expected projects/PROJECT/subscriptions/ID",
            ),
            (
                &["--subscription", subscription, "--topic", subscription][..],
                "is not a valid name; expected projects/PROJECT/topics/ID",
            ),
            (&["--subscription", subscription, "--topic", topic, "--subscription", subscription, "--topic", topic][..], "twice"),
            (&["--routes", "/nowhere"][..], "/nowhere: "),
        ] {
            let error = pairs(line).unwrap_err().to_string();
            assert!(error.contains(why), "{error}");
        }
    }
}
