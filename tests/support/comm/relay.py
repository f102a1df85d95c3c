"""A relay on loopback between two of the test's own processes, which can tamper with the TLS
records that pass it.
"""

import contextlib
import select
import socket
import threading

STRIKES = ("changed", "cut", "replayed", "reordered")


def split_records(stream):
    """Remove the whole records from the front of a bytearray, and return them."""
    records = []
    while len(stream) >= 5 and len(stream) >= (length := 5 + int.from_bytes(stream[3:5])):
        records.append(bytes(stream[:length]))
        del stream[:length]
    return records


def struck(records, at, strike, rng):
    """Return the bytes of these records with one fault at record `at`, which is neither the first
    nor the last.
    """
    before = records[:at]
    record = records[at]
    after = records[at + 1 :]
    if strike == "changed":
        changed = bytearray(record)
        changed[rng.randrange(5 if rng.random() < 0.2 else len(record))] ^= 1 << rng.randrange(8)
        middle = [bytes(changed)]
    elif strike == "cut":
        # else the next record's first bytes might equal the missing ones
        kept = rng.randrange(len(record) - 8)
        middle, after = rng.choice([([], after), ([record[:kept]], after), ([record[:kept]], [])])
    elif strike == "replayed":
        middle = [rng.choice(before), record]
    else:
        middle = [after[0], record]
        after = after[1:]
    return b"".join([*before, *middle, *after])


class Relay:
    """Passes one connection on to a port.

    While `held` is a bytearray, it keeps the dialling side's bytes there instead.
    """

    def __init__(self, port):
        self.listener = socket.create_server(("127.0.0.1", 0))
        self.target = port
        self.held = None
        self.ends = []
        self.port = self.listener.getsockname()[1]
        self.seen = bytearray()

    def pump(self, wait_s=0.0):
        for ready in select.select(self.ends or [self.listener], [], [], wait_s)[0]:
            if ready is self.listener:
                self.ends = [
                    ready.accept()[0],
                    socket.create_connection(("127.0.0.1", self.target)),
                ]
                for end in self.ends:
                    end.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            elif not (piece := ready.recv(1 << 16)):
                raise ConnectionError
            elif ready is self.ends[0] and self.held is not None:
                self.held += piece
            else:
                self.seen += piece
                self.ends[ready is self.ends[0]].sendall(piece)

    def strike_later(self, strike, after_bytes, rng):
        """Pass bytes on a thread, and tamper with one record of a long message, once `after_bytes`
        have passed.
        """

        def serve():
            with contextlib.suppress(OSError):
                stream, records = bytearray(), []
                self.held = stream
                while True:
                    self.pump(1.0)
                    records += split_records(stream)
                    if len(self.seen) > after_bytes and len(records) >= 3:
                        break
                    self.seen += (passed := b"".join(records))
                    self.ends and self.ends[1].sendall(passed)
                    records.clear()
                self.ends[1].sendall(struck(records, 1, strike, rng) + stream)
                self.held = None
                while True:
                    self.pump(1.0)

        threading.Thread(target=serve, daemon=True).start()

    def close(self):
        for end in (self.listener, *self.ends):
            end.close()
