use super::*;
use crate::{
    cli::{
        display::{DisplayError, SyntaxError},
        init::InitError,
        operate::OperationError,
        pubsub::PubsubError,
        wait::WaitError,
    },
    settings,
    tools::resource_file::Failure,
};

const REFERENCE: &str = include_str!("../../../docs/reference/cli.md");

/// The number in the reference's sentence that has `phrase`.
fn documented_code(phrase: &str) -> u8 {
    let text = REFERENCE.replace('\n', " ");
    let sentence = text.split(". ").find(|sentence| sentence.contains(phrase));
    let code = sentence.and_then(|sentence| sentence.split(' ').find_map(|word| word.parse().ok()));
    code.unwrap_or_else(|| panic!("the reference has no exit code for {phrase:?}"))
}

fn invalid_settings() -> CommandError {
    let overrides = ["PORT=x".to_owned(), "NO_SUCH_KEY=1".to_owned()];
    CommandError::Settings(settings::load_for_tool(None, Vec::<(String, String)>::new(), &overrides).unwrap_err())
}

fn not_found(resource: &str) -> PubsubError {
    let failure = Failure { status: "NOT_FOUND".into(), message: "no such topic".into() };
    PubsubError::Request { resource: resource.into(), failure, endpoint: "localhost:8085".into(), hint: None }
}

#[test]
fn the_exit_codes_are_those_in_the_reference() {
    for (phrase, result) in [
        ("a usage error", Err(invalid_settings())),
        ("a usage error", Err(InitError::MissingFlag("--name").into())),
        ("A form not listed here", Err(DisplayError::Filter(SyntaxError::MixedOperators).into())),
        ("a finding of `diagnose`", Ok(Conclusion::ProblemFound)),
        ("an incomplete `redrive` or `undo`", Ok(Conclusion::Incomplete)),
        ("`reset` without `--yes`", Ok(Conclusion::Unconfirmed)),
        ("Other errors", Err(InitError::RenewedByOwner.into())),
        ("Other errors", Err(CommandError::NoKeysFile)),
        ("a timeout of `wait`", Err(WaitError::NotDrained(Default::default()).into())),
        ("continue after a failure", Err(PubsubError::Several(vec![not_found("a")]).into())),
        ("a failed ack", Err(PubsubError::NotAcknowledged(Box::new(not_found("a"))).into())),
    ] {
        let case = format!("{phrase}: {result:?}");
        assert_eq!(Exit::of(result).code, documented_code(phrase), "{case}");
    }
}

#[test]
fn a_command_that_did_not_fail_prints_no_error() {
    for (conclusion, code) in [(Conclusion::Success, 0), (Conclusion::Differences, 2)] {
        let exit = Exit::of(Ok(conclusion));
        assert_eq!((exit.code, exit.messages.len()), (code, 0), "{conclusion:?}");
    }
}

#[test]
fn each_of_several_errors_is_a_message_and_control_characters_are_escaped() {
    assert_eq!(Exit::of(Err(invalid_settings())).messages.len(), 2);

    let several = PubsubError::Several(vec![not_found("a"), not_found("b\x1b")]);
    let expected = ["a", "b\\u001b"].map(|name| format!("{name}: NOT_FOUND: no such topic (endpoint localhost:8085)"));
    assert_eq!(Exit::of(Err(several.into())).messages, expected);

    let tail = CommandError::Operation { resource: Some("p/s".into()), source: OperationError::Stream("a\nb".into()) };
    assert_eq!(Exit::of(Err(tail)).messages, ["p/s: a\\nb"]);
}
