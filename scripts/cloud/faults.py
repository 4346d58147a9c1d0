"""The faults that tests order from the proxy."""

import threading


class Faults:
    """The faults that a test ordered, and how often each one still happens."""

    # throttle: the request is refused because of too many requests, and changes nothing.
    # error_before, error_after: the answer is a server error; the request was not carried out, or it was.
    # lose_request, lose_reply: the connection ends without an answer; the request was not carried out, or it was.
    # slow, late: the answer comes after `seconds`; the request is carried out at the end of this time, or at its beginning.
    # refuse: the request is refused with `code` and the HTTP status `status` (400 by default), and changes nothing.
    # pretend: the answer is an empty JSON object with the status 200, but the request changes nothing.
    KINDS = ("throttle", "error_before", "error_after", "lose_request", "lose_reply", "slow", "refuse", "late", "pretend")

    def __init__(self):
        self.lock, self.list = threading.Lock(), []

    def add(self, fault):
        if fault.get("kind") not in self.KINDS:
            raise ValueError(f"kind is one of {', '.join(self.KINDS)}")
        with self.lock:
            self.list.append({"action": "*", "times": 1, **fault})

    def clear(self):
        with self.lock:
            self.list.clear()

    def take(self, action, kinds):
        with self.lock:
            for fault in self.list:
                if fault["kind"] in kinds and fault["action"] in ("*", action) and fault["times"] > 0:
                    fault["times"] -= 1
                    return fault
        return None
