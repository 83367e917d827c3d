"""How good is the model that an exchange method or a regularizer gives?"""
