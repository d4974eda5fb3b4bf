"""A change of a topic's retention, which each of its subscriptions follows."""

import concurrent.futures
import dataclasses

from .sample import TOPIC, Run, Sample


@dataclasses.dataclass(frozen=True)
class RetentionChange:
    """The unit of work is a subscription. The call fails after 60 seconds, the default deadline of Google's clients."""

    subscriptions: int

    def __call__(self, run: Run) -> Sample:
        count = run.sized(self.subscriptions)
        with run.node() as node:
            call = node.target.call
            call("PUT", "topics/events", {})
            with concurrent.futures.ThreadPoolExecutor(8) as pool:
                list(pool.map(lambda number: call("PUT", f"subscriptions/worker-{number}", {"topic": TOPIC}), range(count)))

            # This is longer than the subscriptions' own seven days.
            update = {"topic": {"messageRetentionDuration": "2678400s"}, "updateMask": "messageRetentionDuration"}
            return node.measure(count, lambda: call("PATCH", "topics/events", update))
