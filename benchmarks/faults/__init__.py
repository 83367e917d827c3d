"""What happens to a job when its workers are killed or stopped?"""
