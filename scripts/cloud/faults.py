"""The faults that tests request from the proxy."""

import threading


class Faults:
    """The faults that a test has requested, and how many more times each one will occur."""

    # throttle: the request is refused because of too many requests, and changes nothing.
    # error_before, error_after: the answer is a server error. error_after carries out the request, error_before does not.
    # lose_request, lose_reply: the connection ends without an answer. lose_reply carries out the request, lose_request does not.
    # slow, late: the answer comes after `seconds`. `slow` carries out the request after this delay, `late` before it.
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
