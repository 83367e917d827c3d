"""How much time and memory do the exchange, the trainer and the regularizers cost?"""
