//! Judges what happens to a cart, only by what the customer's SDK returns.

use serde::Deserialize;

/// How the text of Ringway's tool error about a replaced server begins.
const REFUSAL: &str = "This call was not run.";

/// What an SDK has made of a call of `add`.
#[derive(Debug, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(super) enum Outcome {
    /// The text is a [`Receipt`].
    Result(String),
    ToolError(String),
    /// The status was 404.
    SessionEnded(String),
    Failure(String),
}

#[derive(Debug, Deserialize)]
pub(super) struct Receipt {
    items: Vec<u64>,
    pub(super) replica: String,
    pub(super) has_session: bool,
}

#[derive(Debug, PartialEq, Eq)]
pub(super) enum Finding {
    Kept,
    /// The customer has learned that the cart may be gone. The next receipt shows whether it is.
    Told,
    /// The call has failed without saying anything about the cart.
    Failed(String),
    LostAndTold,
    LostSilently,
    ToldNeedlessly,
}

/// What a customer knows about their cart.
#[derive(Debug, Default)]
pub(super) struct Cart {
    pub(super) receipt: Option<Receipt>,
    /// Whether a loss was announced after that receipt.
    is_told: bool,
}

impl Cart {
    pub(super) fn judge(&mut self, outcome: Outcome) -> Finding {
        match outcome {
            Outcome::Result(text) => self.compare(serde_json::from_str(&text).expect(&text)),
            Outcome::ToolError(text) if text.starts_with(REFUSAL) => self.tell(text),
            Outcome::SessionEnded(text) => self.tell(text),
            Outcome::ToolError(text) | Outcome::Failure(text) => Finding::Failed(text),
        }
    }

    fn tell(&mut self, text: String) -> Finding {
        if self.receipt.is_none() {
            return Finding::Failed(text);
        }
        self.is_told = true;
        Finding::Told
    }

    /// A failed call may have added its item, so the cart may have grown by more than one.
    fn compare(&mut self, receipt: Receipt) -> Finding {
        let is_kept = self.receipt.as_ref().is_none_or(|last| receipt.items.starts_with(&last.items));
        let was_told = std::mem::take(&mut self.is_told);
        self.receipt = Some(receipt);
        match (is_kept, was_told) {
            (true, false) => Finding::Kept,
            (true, true) => Finding::ToldNeedlessly,
            (false, true) => Finding::LostAndTold,
            (false, false) => Finding::LostSilently,
        }
    }
}

#[test]
fn only_a_refusal_or_an_ended_session_announces_a_loss() {
    let receipt = |items| Outcome::Result(format!(r#"{{"items":{items},"replica":"","has_session":true}}"#));
    let judge = |between: Outcome, items| {
        let mut cart = Cart::default();
        cart.judge(receipt("[1]"));
        cart.judge(between);
        cart.judge(receipt(items))
    };
    let refusal = || Outcome::ToolError(format!("{REFUSAL} The server was replaced."));

    assert_eq!(judge(receipt("[1,2]"), "[1,2,3]"), Finding::Kept);
    assert_eq!(judge(receipt("[1,2]"), "[1,3]"), Finding::LostSilently);
    assert_eq!(judge(Outcome::Failure("reset".into()), "[1,2,3]"), Finding::Kept);
    assert_eq!(judge(Outcome::Failure("reset".into()), "[3]"), Finding::LostSilently);
    assert_eq!(judge(Outcome::ToolError("sold out".into()), "[3]"), Finding::LostSilently);
    assert_eq!(judge(Outcome::SessionEnded("404".into()), "[3]"), Finding::LostAndTold);
    assert_eq!(judge(refusal(), "[3]"), Finding::LostAndTold);
    assert_eq!(judge(refusal(), "[1,3]"), Finding::ToldNeedlessly);
}
