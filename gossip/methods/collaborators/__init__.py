"""What a worker needs beside its method's algorithm. Each `Exchange` owns one object of every module here."""
