"""Compressors as a user would write them."""

import gosgd


class Half(gosgd.Compressor):
    def encode(self, vector):
        return (vector.half(),)

    def decode(self, message, like):
        return message[0].to(like.dtype)


class Unsteady(Half):
    """A faulty compressor whose messages become shorter from the third call on."""

    calls = 0

    def encode(self, vector):
        self.calls += 1
        return super().encode(vector if self.calls < 3 else vector[1:])
