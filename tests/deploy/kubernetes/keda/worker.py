"""The Deployment that KEDA scales: worker.py SUBSCRIPTION URL. A job is done once the server at that URL accepts it.

Google's library gives up when it cannot extend a lease for a minute, so Kubernetes restarts the workers during a long outage.
"""

import sys
import time
import urllib.request

from google.cloud import pubsub_v1

subscription, url = sys.argv[1:]


def work(message: pubsub_v1.subscriber.message.Message) -> None:
    while urllib.request.urlopen(url, message.data).status != 200:
        time.sleep(3)
    message.ack()


pubsub_v1.SubscriberClient().subscribe(subscription, work, pubsub_v1.types.FlowControl(max_messages=5)).result()
